"""What the scanner makes of SQL."""

from __future__ import annotations

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rendezvous_raft.instrument.sql.language.statements import describe

POSTGRES = {
    "SELECT 'x; DELETE FROM t', $a$;COMMIT$a$, E'\\';END' -- ;DROP": "QUERY",
    "/* /* nested */ SELECT */ DELETE FROM t": "CHANGE",
    "SELECT '\\'; DELETE FROM t": "QUERY CHANGE",
    'WITH a AS (SELECT "delete", %(update)s FROM t FOR NO KEY UPDATE) TABLE a': "QUERY",
    "WITH a AS (INSERT INTO t VALUES (1)) SELECT 1": "CHANGE",
    "(SELECT 1) UNION (SELECT 2)": "QUERY",
    "SELECT 1 INTO t": "CHANGE",
    "EXPLAIN DELETE FROM t": "QUERY",
    "EXPLAIN (ANALYZE) DELETE FROM t": "CHANGE",
    "COPY t FROM STDIN": "CHANGE",
    "COPY (SELECT * FROM t) TO STDOUT": "QUERY",
    "ROLLBACK TO a; ROLLBACK AND CHAIN": "SETTING ROLLBACK BEGIN",
    "EXECUTE something": "UNKNOWN",
    "SELECT 'never ends": "UNKNOWN",
    ";": "SETTING",
}
MYSQL = {
    "SELECT 'it\\'s; COMMIT', `;` # ; DROP": "QUERY",
    "SELECT 1--1; DELETE FROM t": "QUERY CHANGE",
    "/*!40000 DELETE FROM t */": "CHANGE",
    "SELECT 1 INTO @a": "QUERY",
    "CREATE PROCEDURE p() BEGIN DELETE FROM t; ROLLBACK; END": "DEFINITION",
    "CREATE TEMPORARY TABLE t (a int)": "UNKNOWN",
    "CREATE TABLE temp (a int)": "DEFINITION",
    "START SLAVE": "MAINTENANCE",
}


@pytest.mark.parametrize(("text", "kinds"), (POSTGRES | MYSQL).items())
def test_each_statement_of_a_text_gets_its_kind(text, kinds):
    assert [kind.name for kind in describe(text, is_mysql=text in MYSQL).kinds] == kinds.split()


GIVEN_ROWS = [
    "UNNEST((%s)::int[], (%s)::varchar(9)[])",
    "unnest($1) WITH ORDINALITY AS v (n, place)",
    "(VALUES (%(n)s, 0), (lower('A'), 1)) AS imp_sen(p0, sen_counter)",
    "(SELECT 1) AS v",
    "generate_series(1, 9) AS n",
    "jsonb_to_recordset($1) AS v(n int)",
]
TABLES = ["b", '"order"', "orders o", "s.b", "ONLY (b)", "(TABLE b) c", "(SELECT n FROM b) AS c"]
TABLES += ["report(1)", "(b CROSS JOIN unnest($1))"]
WRITES = [
    "INSERT INTO a SELECT * FROM {}",
    "INSERT INTO a (n) SELECT n FROM {} ORDER BY 1 RETURNING id",
    "INSERT INTO a SELECT * FROM {} ON CONFLICT (id) DO UPDATE SET n = 1, m = 2",
    "DELETE FROM a WHERE id IN (SELECT n FROM {}) AND (n > 0)",
]


@pytest.mark.parametrize("write", WRITES)
def test_only_a_write_that_selects_from_a_table_reads(write):
    for rows, table, link in product(GIVEN_ROWS, TABLES, [", ", " CROSS JOIN "]):
        assert not describe(write.format(rows), is_mysql=False).reads, rows
        for sources in (table, table + link + rows, rows + link + table):
            assert describe(write.format(sources), is_mysql=False).reads, sources
    for sources in ("b", "b, (SELECT 1) AS v", "(SELECT 1) AS v, (b, c)", "((SELECT 1) AS v, b)"):
        assert describe(write.format(sources), is_mysql=True).reads, sources


WITH_SOURCE_IN_POSTGRES = """
UPDATE a SET n = b.n FROM b WHERE a.id = b.id
UPDATE ONLY s.a x SET (n, m) = (1, 2) FROM (VALUES (1)) AS v (n), b RETURNING *
UPDATE a SET n = (SELECT max(n) FROM b)
WITH v AS (VALUES (1)) UPDATE a SET n = 1 FROM b
WITH gone AS (DELETE FROM a USING b RETURNING 1) SELECT 1
WITH v AS (SELECT * FROM unnest($1)) MERGE INTO a USING b ON true WHEN MATCHED THEN DELETE
DELETE FROM a USING b WHERE a.id = b.id
MERGE INTO a USING b ON a.id = b.id WHEN NOT MATCHED THEN INSERT VALUES (b.id)
SELECT * INTO a FROM b
COPY (SELECT * FROM b) TO STDOUT
COPY (UPDATE a SET n = 1 FROM b RETURNING 1) TO STDOUT
CREATE TABLE a AS SELECT * FROM b
CREATE UNLOGGED TABLE IF NOT EXISTS a (n) AS TABLE b
CREATE TABLE temp AS EXECUTE query
CREATE TEMP TABLE a AS TABLE b
CREATE MATERIALIZED VIEW a AS WITH c AS (TABLE b) SELECT * FROM c
REFRESH MATERIALIZED VIEW CONCURRENTLY a
EXPLAIN ANALYZE UPDATE a SET n = 1 FROM b
EXPLAIN ANALYZE EXECUTE query
BEGIN; DELETE FROM a USING b; COMMIT
"""
WITH_SOURCE_IN_MYSQL = """
UPDATE a JOIN b USING (id) SET a.n = b.n
UPDATE a STRAIGHT_JOIN b ON a.id = b.id SET a.n = b.n
UPDATE LOW_PRIORITY IGNORE `assets`, b SET n = 1
UPDATE (a, b) SET a.n = b.n
UPDATE a SET n = 1 WHERE id IN (SELECT id FROM b)
WITH v AS (VALUES ROW(1)) UPDATE a, b SET n = 1
DELETE a FROM a LEFT JOIN b ON a.id = b.id
DELETE QUICK a.* FROM a, b
DELETE FROM a USING a, b
REPLACE INTO a SELECT * FROM b
INSERT INTO a TABLE b
CREATE TABLE a (n int) SELECT n FROM b
CREATE OR REPLACE TABLE a AS SELECT * FROM b
CREATE TABLE a TABLE b
"""
WITHOUT_SOURCE = """
INSERT INTO a VALUES (1, 2) ON DUPLICATE KEY UPDATE n = 1, m = 2
INSERT INTO a SELECT 1
UPDATE a SET n = 1, m = 'from b, set'
UPDATE shop.a x SET n = 1, m = 2 WHERE n IS DISTINCT FROM 1
DELETE FROM shop.a WHERE n = 1
DELETE LOW_PRIORITY FROM a
COPY a FROM STDIN
LOAD DATA INFILE 'f' INTO TABLE a
CREATE TABLE a PARTITION OF b FOR VALUES FROM (1) TO (2)
CREATE TABLE a (n int REFERENCES b ON UPDATE CASCADE ON DELETE SET NULL)
CREATE VIEW a AS SELECT * FROM b
CREATE INDEX ON a USING gin (n)
GRANT SELECT ON TABLE a TO app
"""


@pytest.mark.parametrize("is_mysql", [False, True])
def test_a_write_that_takes_rows_from_another_table_can_wait(is_mysql):
    def can_wait(text):
        statement = describe(text, is_mysql=is_mysql)
        return statement.reads or statement.has_source

    texts = (WITH_SOURCE_IN_MYSQL if is_mysql else WITH_SOURCE_IN_POSTGRES).strip().splitlines()
    assert [text for text in texts if not can_wait(text)] == []
    others = [one for one in WITHOUT_SOURCE.splitlines() if is_mysql or "LOAD" not in one]
    assert list(filter(can_wait, others)) == []


def test_the_word_table_can_stand_for_a_select():
    assert describe("INSERT INTO a TABLE b", is_mysql=False).reads
    assert describe("INSERT INTO a SELECT 1 UNION TABLE b", is_mysql=False).reads
    assert not describe("INSERT INTO a SELECT 1", is_mysql=False).reads
    assert not describe("LOAD DATA INFILE 'f' INTO TABLE a", is_mysql=True).reads


@pytest.mark.parametrize(
    ("text", "is_mysql", "reads"),
    [
        ("SHOW FULL TABLES LIKE 'a'", True, True),
        ("SHOW CREATE TABLE a", True, True),
        ("SHOW VARIABLES", True, False),
        ("SHOW WARNINGS", True, False),
        ("SELECT to_regclass('tenant.a')", False, True),
        ("SELECT 'tenant'::regnamespace", False, True),
        ("SELECT 1", False, False),
    ],
)
def test_a_question_about_the_schema_reads(text, is_mysql, reads):
    assert describe(text, is_mysql=is_mysql).reads is reads


def test_a_function_after_a_percent_sign_is_no_parameter():
    assert describe("SELECT %s, 5%total()", is_mysql=True).calls == {"total"}


@given(
    st.lists(st.sampled_from([*"'\"`\\$;()# \n", "/*", "*/", "use", "with", "begin"])),
    st.booleans(),
)
def test_any_text_has_a_kind(parts, is_mysql):
    assert describe("".join(parts), is_mysql=is_mysql).kinds


_PIECES = ["1", "-2.5", "$1", "%s", "'a'", "'it''s'", "'\\'", "'; DELETE FROM t'", "f(1)", "t.id"]
_PIECES += ["(SELECT 1 FROM u)", "1e5", "@v", "'open", "1); COMMIT; SELECT (2", "nullif(1, 2)"]


@given(
    st.sampled_from(["INSERT INTO t VALUES {}", "SELECT * FROM t WHERE (a, b) IN ({}) FOR UPDATE"]),
    st.lists(st.lists(st.sampled_from(_PIECES), min_size=1, max_size=3), min_size=1, max_size=4),
    st.booleans(),
)
def test_skipping_a_run_of_constants_hides_nothing(template, rows, is_mysql):
    """A comment after each comma makes the scanner look at every constant."""

    def described(comma):
        text = template.format(comma.join(f"({comma.join(row)})" for row in rows))
        return describe(text, is_mysql=is_mysql)

    if not any("'open" in row or "'\\'" in row for row in rows):
        assert described(", ") == described(",/**/ ")
    else:  # The comments may lie within a literal.
        assert described(", ").kinds == described(",/**/ ").kinds


def test_a_row_that_is_not_constant_keeps_its_parentheses():
    rows = "(1, 2), (3, 4), (5, lower('A'))"
    text = f"INSERT INTO a SELECT * FROM (VALUES {rows}) AS v"  # noqa: S608
    assert not describe(text, is_mysql=False).reads
    assert describe(text + ", b", is_mysql=False).reads


@pytest.mark.parametrize("is_mysql", [False, True])
def test_texts_that_differ_in_constants_and_comments_are_classified_once(is_mysql):
    form = "SELECT a1 FROM t WHERE n IN ({0}) AND m = '{1}' AND f = {1}.5e0 /*trace='{1}'*/"
    first = describe(form.format("1", 1), is_mysql=is_mysql)
    assert describe(form.format(str([*range(5_000)])[1:-1], 22), is_mysql=is_mysql) is first


def test_texts_of_one_shape_keep_what_their_literals_say():
    def described(form, *values):
        return [describe(form.format(value), is_mysql=False) for value in values]

    one, other = described("COMMIT PREPARED '{}'", "a", "b")
    assert (one.subject, other.subject) == ("'a'", "'b'")
    one, other = described("SELECT set_config('{}', '', true)", "app.a", "transaction_isolation")
    assert (one.variables, one.sets_isolation) == ({"app.a"}, False)
    assert (other.variables, other.sets_isolation) == (set(), True)
