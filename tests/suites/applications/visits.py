"""How each application is set up and started, and what a user does in it."""

from __future__ import annotations

import re
from dataclasses import dataclass
from http.cookiejar import CookieJar, DefaultCookiePolicy
from urllib.parse import urlsplit

import httpx
from installations import PATIENCE_S
from support.browsers import PAGE_HEADERS, SCRIPT_HEADERS
from support.waiting import until_sync

GUNICORN = "gunicorn --bind 127.0.0.1:{port} --timeout 0"
UVICORN = "uvicorn --host 127.0.0.1 --port {port} --timeout-keep-alive 900"
PASSWORD = "only-for-tests"  # noqa: S105


@dataclass(frozen=True)
class Addresses:
    port: int
    """Where the application listens."""
    cache: str
    """A Redis whose connections are counted."""
    broker: str
    """A Redis for Celery, which opens connections at times of its own."""


class Application:
    name: str
    set_up: tuple[str, ...]
    """The commands that create the tables and the first rows."""
    commands: tuple[str, ...]
    """The workers, and then the web server."""
    varying: tuple[str, ...] = ()
    """Patterns for the times and random values in its pages."""
    checkpoints = 0
    """How many of its processes take checkpoints, for which each connects to the primary."""
    headers = SCRIPT_HEADERS
    """What the user's browser sends with each request. Empty: the user is an API client, which
    keeps no cookies."""

    def client(self, port, **options):
        """Returns the browser or the API client of a new user."""
        return httpx.Client(
            base_url=f"http://127.0.0.1:{port}",
            headers=self.headers,
            cookies=None if self.headers else CookieJar(DefaultCookiePolicy(allowed_domains=[])),
            follow_redirects=True,
            timeout=PATIENCE_S,
            trust_env=False,
            verify=False,  # noqa: S501 - no TLS, and the CAs load slowly
            **options,
        )

    def settings(self, installation, addresses):
        """Returns the variables that configure the application."""
        raise NotImplementedError

    def log_in(self, browser):
        """Does what a user does once."""

    def visit(self, browser, word):
        """Writes, and yields the responses to reads that should all show the word."""
        raise NotImplementedError

    def join(self, browser, name):
        """Creates a row for one of several concurrent users, and returns its path."""
        raise NotImplementedError

    def edit(self, browser, path, word, padding):
        """Changes that row, and yields responses that should show the word.

        Each edit takes the same statements. Forms get the padding as an unused field.
        """
        raise NotImplementedError


class Pretix(Application):
    name = "pretix"
    checkpoints = 2  # A form reads the replica, and so does the task that it sends.
    headers = PAGE_HEADERS
    set_up = ("python -m pretix_event",)
    commands = (
        "celery -A pretix.celery_app worker --concurrency 1 --without-mingle --without-gossip",
        f"{GUNICORN} pretix.wsgi",
    )
    varying = (
        r'name="csrfmiddlewaretoken" value="\w+"',
        r'data-(now|expires|max-expiry-extend)="[^"]*"',
        r"reserved for you for\s+\d+",
        r"\s\d\d:\d\d\s",  # the time left for the cart
        r"theme\.css\?version=[\w-]+",
    )

    def settings(self, installation, addresses):
        return {
            "DJANGO_SETTINGS_MODULE": "pretix_settings",
            "PRETIX_CONFIG_FILE": "none",
            "PRETIX_PRETIX_URL": f"http://127.0.0.1:{addresses.port}",
            "PRETIX_DJANGO_SECRET": PASSWORD,
            "PRETIX_DATABASE_BACKEND": "postgresql",
            "PRETIX_DATABASE_NAME": installation.directory.name,
            "PRETIX_DATABASE_USER": "app",
            "PRETIX_DATABASE_HOST": "127.0.0.1",
            "PRETIX_DATABASE_PORT": str(urlsplit(installation.primary_url).port),
            "PRETIX_REPLICA_PORT": str(urlsplit(installation.replica_url).port),
            "PRETIX_REDIS_LOCATION": addresses.cache,
            "PRETIX_CELERY_BROKER": addresses.broker,
            "PRETIX_CELERY_BACKEND": addresses.broker,
        }

    def visit(self, browser, word):
        def page_after_task():
            page = browser.get(waiting.url)
            return "async_id" not in page.url.params and page

        item = self._offer(browser, word)
        yield (shop := browser.get("/hall/concert/"))
        yield browser.get("/hall/concert/widget/product_list", params={"visit": item})
        # A task reads the new product, and puts it into the cart.
        form = {f"item_{item}": "1", **hidden_field(shop, "csrfmiddlewaretoken")}
        waiting = accepted(browser.post("/hall/concert/cart/add", data=form))
        if "async_id" in waiting.url.params:
            until_sync(page_after_task, "the task has ended", timeout_s=PATIENCE_S)
        yield browser.get("/hall/concert/checkout/questions/")

    def join(self, browser, name):
        return f"items/{self._offer(browser, name)}"

    def edit(self, browser, path, word, padding):
        self._call(browser.patch, path, name={"en": word})
        yield browser.get("/hall/concert/")

    def _offer(self, browser, name):
        item = self._call(browser.post, "items", name={"en": name}, default_price="12.00")
        self._call(browser.post, "quotas", name=name, size=None, items=[item])
        return item

    def _call(self, send, path, **fields):
        url = f"/api/v1/organizers/hall/events/concert/{path}/"
        response = send(url, json=fields, headers={"Authorization": "Token office"})
        return accepted(response).json()["id"]


class FitTrackee(Application):
    name = "fittrackee"
    checkpoints = 1
    set_up = (
        "ftcli db upgrade",
        f"ftcli users create ada --email ada@example.com --password {PASSWORD}",
    )
    commands = (f"{GUNICORN} replica_routing:fittrackee()",)
    varying = (
        r'"(workout_id|id|\w+_workout)": ?"\w{22}"',
        r'"(creation|modification)_date": ?"[^"]*"',
    )

    def settings(self, installation, addresses):
        return {
            "DATABASE_URL": installation.primary_url,
            "REDIS_URL": addresses.cache,
            "UI_URL": f"http://127.0.0.1:{addresses.port}",
            "APP_SECRET_KEY": PASSWORD * 3,
            "API_RATE_LIMITS": "10000 per minute",
            "UPLOAD_FOLDER": str(installation.directory),
        }

    def log_in(self, browser):
        user = {"email": "ada@example.com", "password": PASSWORD}
        token = accepted(browser.post("/api/auth/login", json=user)).json()["auth_token"]
        browser.headers["Authorization"] = f"Bearer {token}"

    def visit(self, browser, word):
        ride = {"title": word, "sport_id": 1, "duration": 3_600, "distance": 20}
        ride["workout_date"] = f"2024-05-{len(word):02} 10:00"
        created = accepted(browser.post("/api/workouts/no_gpx", json=ride)).json()
        yield browser.get(f"/api/workouts/{created['data']['workouts'][0]['id']}")
        yield browser.get("/api/workouts")
        path = "/api/equipments"  # codespell:ignore
        accepted(browser.post(path, json={"label": word, "equipment_type_id": 1}))
        yield browser.get(path)

    def join(self, browser, name):
        self.log_in(browser)
        kind = "equipments"  # codespell:ignore
        created = browser.post(f"/api/{kind}", json={"label": name, "equipment_type_id": 1})
        return f"/api/{kind}/{accepted(created).json()['data'][kind][0]['id']}"

    def edit(self, browser, path, word, padding):
        accepted(browser.patch(path, json={"label": word}))
        yield browser.get(path)


class IHateMoney(Application):
    name = "ihatemoney"
    checkpoints = 1
    headers = PAGE_HEADERS
    set_up = ("python -m ihatemoney.wsgi",)  # It migrates when it is loaded.
    commands = (f"{GUNICORN} replica_routing:ihatemoney()",)
    varying = (
        r'name="csrf_token" type="hidden" value="[^"]*"',
        r"/feed/[^/]*\.xml",
        r"Added on [^\"<]*",
        r'type="date" value="[^"]*"',
    )

    def settings(self, installation, addresses):
        file = installation.directory / "ihatemoney.cfg"
        file.write_text(
            f"SQLALCHEMY_DATABASE_URI = {installation.primary_url!r}\nSECRET_KEY = {PASSWORD!r}\n"
            "SESSION_COOKIE_SECURE = False\nMAIL_SUPPRESS_SEND = True\n"
        )
        return {"IHATEMONEY_SETTINGS_FILE_PATH": str(file)}

    def log_in(self, browser, name="trip"):
        project = {"id": name, "name": name, "contact_email": "ada@example.com"}
        accepted(self._submit(browser, "/create", **project, password=PASSWORD))

    def visit(self, browser, word):
        accepted(self._submit(browser, "/trip/members/add", name=word, weight=1))
        yield browser.get("/trip/settle_bills")
        yield self._submit_bill(browser, "/trip/add", what=word)
        yield browser.get("/trip/export/bills.csv")

    def join(self, browser, name):
        self.log_in(browser, name)
        accepted(self._submit(browser, f"/{name}/members/add", name=name, weight=1))
        bills = accepted(self._submit_bill(browser, f"/{name}/add", what=name))
        return re.search(rf"/{name}/edit/\d+", bills.text)[0]

    def edit(self, browser, path, word, padding):
        yield (bills := self._submit_bill(browser, path, what=word, padding=padding))
        yield browser.get(bills.url.join("export/bills.csv"))

    def _submit_bill(self, browser, path, **bill):
        form = browser.get(path)
        bill |= {"date": "2024-05-01", "amount": 12, **hidden_field(form, "csrf_token")}
        bill["payer"] = bill["payed_for"] = re.search(r'<option[^>]* value="(\d+)"', form.text)[1]
        bill["original_currency"] = "XXX"  # tidy: allow unfinished: ISO 4217 for no currency
        return browser.post(path, data=bill)

    def _submit(self, browser, path, **fields):
        return browser.post(path, data=fields | hidden_field(browser.get(path), "csrf_token"))


class IHateMoneyApi(IHateMoney):
    """The same work through the API, with a bearer token. One request in four writes."""

    headers = ()
    returns_token = False
    """Whether the clients send back the `rendezvous-token` of their last write."""

    def join(self, browser, name):
        project = {"id": name, "name": name, "contact_email": "ada@example.com"}
        self._send(browser, "POST", "/api/projects", **project, password=PASSWORD)
        path = f"/api/projects/{name}"
        token = accepted(browser.get(f"{path}/token", auth=(name, PASSWORD))).json()["token"]
        browser.headers["Authorization"] = f"Bearer {token}"
        member = self._send(browser, "POST", f"{path}/members", name=name)
        bill = self._send(browser, "POST", f"{path}/bills", **self._bill(member, name))
        return f"{path}/bills/{bill}"

    def edit(self, browser, path, word, padding):
        member = accepted(browser.get(path)).json()["payer_id"]
        self._send(browser, "PUT", path, **self._bill(member, word), padding=padding)
        yield browser.get(path)
        yield browser.get(path.rpartition("/")[0])

    def _bill(self, member, what):
        return {"date": "2024-05-01", "amount": 12, "what": what} | dict.fromkeys(
            ("payer", "payed_for"), member
        )

    def _send(self, browser, method, path, **fields):
        response = accepted(browser.request(method, path, data=fields))
        if self.returns_token:
            browser.headers["rendezvous-token"] = response.headers["rendezvous-token"]
        return response.json()


class Prefect(Application):
    name = "prefect"
    checkpoints = 1  # Its searches are POST requests.
    set_up = ("prefect server database upgrade --yes",)
    # The lifespan starts services that open connections at times of their own.
    commands = (f"{UVICORN} --lifespan off --factory replica_routing:prefect",)
    varying = (r"\w{8}(-\w{4}){3}-\w{12}", r'"(created|updated)":"[^"]*"')

    def settings(self, installation, addresses):
        url = installation.primary_url.replace("://", "+asyncpg://")
        return {
            "PREFECT_SERVER_DATABASE_CONNECTION_URL": url,
            "PREFECT_SERVER_DATABASE_CONNECTION_TIMEOUT": str(PATIENCE_S),
            "PREFECT_SERVER_DATABASE_TIMEOUT": str(PATIENCE_S),
            "PREFECT_SERVER_UI_ENABLED": "false",
            "PREFECT_SERVER_ANALYTICS_ENABLED": "false",
            "DO_NOT_TRACK": "1",
        }

    def visit(self, browser, word):
        flow = accepted(browser.post("/api/flows/", json={"name": word, "tags": ["new"]})).json()
        yield browser.get(f"/api/flows/{flow['id']}")
        yield browser.post("/api/flows/filter", json={})
        accepted(browser.post("/api/variables/", json={"name": word, "value": {"sizes": [1, 2]}}))
        yield browser.get(f"/api/variables/name/{word}")

    def join(self, browser, name):
        flow = accepted(browser.post("/api/flows/", json={"name": name})).json()
        return f"/api/flows/{flow['id']}"

    def edit(self, browser, path, word, padding):
        accepted(browser.patch(path, json={"tags": [word]}))
        yield browser.get(path)
        yield browser.post("/api/flows/filter", json={})


class MLflow(Application):
    name = "mlflow"
    set_up = ("mlflow experiments search",)  # It creates the tables.
    commands = ("mlflow server --port {port} --workers 1 --uvicorn-opts=--timeout-keep-alive=900",)
    varying = (r"\b\d{13}\b", r"\b[0-9a-f]{32}\b")
    checkpoints = 2  # The command reads the replica while it starts, and its worker in a POST.
    api = "/api/2.0/mlflow"

    def settings(self, installation, addresses):
        primary, replica = (
            url.replace("://", "+psycopg2://")
            for url in (installation.primary_url, installation.replica_url)
        )
        return {
            "MLFLOW_HOST": "127.0.0.1",
            "MLFLOW_TRACKING_URI": primary,
            "MLFLOW_BACKEND_STORE_URI": primary,
            "MLFLOW_READ_REPLICA_BACKEND_STORE_URI": replica,
            "MLFLOW_SERVER_ENABLE_JOB_EXECUTION": "false",
            "MLFLOW_DISABLE_TELEMETRY": "true",
            "MLFLOW_MODEL_CATALOG_URI": "",  # no downloads
            "DO_NOT_TRACK": "true",
        }

    def visit(self, browser, word):
        yield browser.get(self.join(browser, word))
        run = self._call(browser, "runs/create", experiment_id="0", run_name=word)["run"]
        yield browser.get(f"{self.api}/runs/get", params={"run_id": run["info"]["run_id"]})
        self._call(browser, "registered-models/create", name=word)
        yield browser.get(f"{self.api}/registered-models/search")

    def join(self, browser, name):
        number = self._call(browser, "experiments/create", name=name)["experiment_id"]
        return f"{self.api}/experiments/get?experiment_id={number}"

    def edit(self, browser, path, word, padding):
        number = path.rpartition("=")[2]
        self._call(browser, "experiments/update", experiment_id=number, new_name=word)
        yield browser.get(path)

    def _call(self, browser, path, **fields):
        return accepted(browser.post(f"{self.api}/{path}", json=fields)).json()


APPLICATIONS = [Pretix(), Prefect(), FitTrackee(), IHateMoney()]
"""Those that scripts/install/applications installs."""


def accepted(response):
    assert response.is_success, f"{response.url}: {response.status_code} {response.text[:1_000]}"
    return response


def hidden_field(page, name):
    return {name: re.search(rf'name="{name}"[^>]* value="([^"]*)"', accepted(page).text)[1]}
