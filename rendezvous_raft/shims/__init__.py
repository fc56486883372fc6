"""Writes data together with its branch: one call instead of a registration, a write and a marker.

| module | for |
|---|---|
| `dynamodb` | DynamoDB, with boto3 |
| `mongodb` | MongoDB, with pymongo, synchronous and asyncio |
| `redis` | redis-py, synchronous and asyncio |
| `s3` | S3, with boto3 |
| `sql` | PostgreSQL, MySQL and MariaDB, with their drivers or SQLAlchemy |

A shim registers the branch while the datastore executes the write, and stores the marker that the
monitors look for atomically with the data. `tracking.py` has the part that all shims share.
"""
