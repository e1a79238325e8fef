#!/bin/sh
# A backend of databases.sh: Debian's PostgreSQL, on port 5432 and with its socket in /run/postgresql.
set -eu
for programs in /usr/lib/postgresql/*/bin; do PATH=$programs:$PATH; done
[ -d database ] || initdb --no-sync --no-locale database
exec postgres -D database
