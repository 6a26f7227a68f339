#!/usr/bin/env bash
# What `make quickstart` runs: one booking that commits in two PostgreSQL databases, and one that rolls back.
# It needs the programs concordat and quickstart (main.go) in the PATH. All else is in one temporary directory.
set -euo pipefail

main() {
	find_postgres
	make_directory

	echo "Starting a throw-away PostgreSQL server with the databases payments and seats, and Concordat."
	start_postgres
	sql postgres "CREATE DATABASE payments"
	sql postgres "CREATE DATABASE seats"
	sql payments "CREATE TABLE accounts (name text, balance int); INSERT INTO accounts VALUES ('ann', 500), ('bob', 500)"
	sql seats "CREATE TABLE seats (name text, passenger text); INSERT INTO seats VALUES ('12A')"
	start_concordat

	echo
	echo "Ann and Bob have 500 each. Ann books seat 12A for 120."
	book ann 0
	echo "Both services agreed, so both databases committed."

	echo
	echo "Bob books the same seat."
	book bob 3
	echo "He was charged, but the seat was taken, so his payment rolled back without any refund code."

	echo
	sql payments "TABLE accounts ORDER BY name"
	sql seats "TABLE seats"

	trap 'exit 0' INT TERM HUP # from here on, this is the normal end
	echo "The console shows both transactions. Click the one that rolled back to see which work was undone:"
	sed -n 's/^# Console: /  /p' variables
	echo "Press Ctrl-C to stop everything and delete the data."
	wait "$concordat"
}

# Debian and Homebrew keep the server's programs out of the PATH.
find_postgres() {
	if ! command -v pg_ctl >/dev/null; then
		for bin in /usr/lib/postgresql/*/bin /opt/homebrew/opt/postgresql*/bin /usr/local/opt/postgresql*/bin; do
			PATH=$bin:$PATH
		done
	fi
	if ! command -v pg_ctl >/dev/null; then
		echo "The quickstart needs PostgreSQL: see docs/start/setup.md#create-the-databases" >&2
		exit 1
	fi
}

make_directory() {
	unset "${!PG@}" "${!CONCORDAT_@}" # they could lead to your own servers
	umask 077
	directory= concordat=
	trap clean_up EXIT
	trap 'exit 1' INT TERM HUP PIPE
	directory=$(mktemp -d "${TMPDIR:-/tmp}/quickstart.XXXXXX")
	cd "$directory"
	directory=$PWD # TMPDIR may be relative
}

clean_up() {
	set +e
	trap '' INT TERM HUP PIPE # a second Ctrl-C must not cut this short
	[[ -z $concordat ]] || { kill "$concordat" && wait "$concordat"; } 2>/dev/null
	[[ -z ${PGDATA-} ]] || as_owner pg_ctl stop --mode immediate &>/dev/null
	cd / && rm -rf "$directory"
}

# PostgreSQL refuses to run as root.
as_owner() {
	if ((EUID == 0)); then PATH=$PATH:/usr/sbin runuser -u nobody -- "$@"; else "$@"; fi
}

# The server has no password, but also no port: it listens on a socket that other users cannot reach.
start_postgres() {
	export PGDATA=$PWD/postgres PGHOST=$PWD/postgres PGUSER=postgres LC_ALL=C
	mkdir postgres
	if ((EUID == 0)); then chmod 711 . && chown nobody postgres; fi

	as_owner pg_ctl init --silent -o "--username=postgres --auth=trust --no-sync"
	# Two-phase commit needs max_prepared_transactions, which is 0 by default.
	as_owner pg_ctl start --silent --log "$PGDATA/log" -o "-h '' -k '$PGHOST' -c max_prepared_transactions=20" ||
		{ cat "$PGDATA/log" >&2 && exit 1; }
}

sql() { psql --no-psqlrc --quiet --pset footer=off "$1" --command "$2"; }

# `concordat dev` runs one node and the console. When it is ready, it prints the variables that an application needs.
start_concordat() {
	concordat dev --data-dir concordat --port 0 \
		--postgres payments=postgres:///payments --postgres seats=postgres:///seats >variables &
	concordat=$!

	until grep -qs '^# Console' variables; do
		kill -0 "$concordat" 2>/dev/null || exit 1 # it has printed the reason
		sleep 0.1
	done
	. ./variables
}

# book PASSENGER STATUS books seat 12A, and fails unless the program exits with this status.
book() {
	local status=0
	quickstart "$1" 12A | sed 's/^/  /' || status=$?
	if ((status != $2)); then
		echo "The booking has ended with status $status instead of $2." >&2
		exit 1
	fi
}

main
