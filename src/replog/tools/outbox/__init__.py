"""The outbox relay, which moves rows from an application's database to the log.

relay            appends one batch of rows at a time, and retries; start here
table            the SQL that claims, splits and deletes a batch
limits           how many rows fit into a batch
monitor          what the relay tells its operator: outages and metrics
database         the interface of a database, its errors, and table names
schema           decides whether the relay can use a table
row_checks       the constraint with which a new table refuses undeliverable rows
sqlite           what is specific to SQLite
sqlite_schema    reads a table's definition from SQLite
postgres         what is specific to PostgreSQL; needs the extra `postgres`
postgres_schema  reads a table's definition from PostgreSQL
postgres_url     translates the PostgreSQL URLs of SQLAlchemy, Django and Prisma
mysql            what is specific to MySQL and MariaDB; needs the extra `mysql`
mysql_schema     reads a table's definition from MySQL or MariaDB
mysql_url        translates the MySQL URLs of Laravel, Rails, Prisma, JDBC and SQLAlchemy
"""
