"""The outbox relay, which moves rows from an application's database to the log.

relay     appends one batch of rows at a time, and retries; start here
table     the SQL that claims and deletes a batch
sqlite    what is specific to SQLite
postgres  what is specific to PostgreSQL; needs the extra `postgres`
"""
