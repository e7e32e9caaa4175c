"""Opens a backup with DuckDB as described in docs/backups.md, and prints its contents.

Loads the SQLite extension from its Python package, because tests must not download anything.
"""

import pathlib
import sys

import duckdb
import duckdb_extension_sqlite_scanner as extension

directory = pathlib.Path(extension.__file__).parent
[scanner] = directory.glob("extensions/**/*.duckdb_extension")
connection = duckdb.connect()
connection.execute(f"LOAD '{scanner}'")
connection.execute(f"ATTACH '{sys.argv[1]}' AS backup (TYPE sqlite)")
for table in ("items", "json_items", "backups", "tables", "modules", "earlier_items"):
    rows = connection.execute(f"SELECT * FROM backup.{table}").fetchall()
    print(table, len(rows))
print(connection.execute("SELECT value FROM backup.items ORDER BY partition_key").fetchall())
