# Patroni, from deploy/postgresql, keeps its leader lock in the API. Its primary never stops, and writes continue.
# shellcheck shell=bash disable=SC2154  # run-step sets variables.

# Patroni's default TTL of the leader lock.
ttl_seconds=30
selector='app in (postgres, writer)'

# sql QUERY: runs a query on the first primary.
sql() { kubectl exec "$(<primary)" -- psql --no-align --tuples-only --command "$1"; }

# lock ANNOTATION: prints a field of the leader lock.
lock() { get endpoints/postgres "{.metadata.annotations.$1}" 2> >(grep -v ^Warning: >&2); }

# A demotion restarts the server, and a promotion begins a timeline.
server() { sql 'SELECT pg_postmaster_start_time(), left(pg_walfile_name(pg_current_wal_lsn()), 8) AS timeline'; }

# is_renewed_after UNIX_SECONDS
is_renewed_after() { (($(date --date "$(lock renewTime)" +%s) > $1)); }

# wait_for_write_after UNIX_SECONDS
wait_for_write_after() { eventually prints t sql "SELECT max(time) > to_timestamp($1) FROM writes"; }

wait_for_replicas() {
    eventually prints $'async\nsync' sql "SELECT sync_state FROM pg_stat_replication WHERE state = 'streaming' ORDER BY 1"
}

# assert_primary_after UNIX_SECONDS: the first primary still holds the lock and commits rows after this time.
assert_primary_after() {
    eventually is_renewed_after "$1"
    prints "$(<primary)" lock leader
    prints "$(<server)" server
    prints "$(<containers)" containers "$selector"
    wait_for_write_after "$1"
}

deploy() {
    docker import "$("$repository/tests/systemd-lab-image" database)/image.tar" hactl.test/patroni:1
    kubectl create secret generic postgres --from-literal={password,replication-password,patroni-password}=only-for-tests
    # The failsafe mode keeps the primary without any API, so it would hide an outage.
    sed 's,POSTGRES_IMAGE,hactl.test/patroni:1,; /failsafe_mode:/d' "$repository/deploy/postgresql/patroni.yaml" |
        kubectl create -f -
    wait_for statefulset/postgres '{.status.readyReplicas}' 3
    lock leader >primary
    wait_for_replicas
    server >server

    sql 'CREATE TABLE writes (time timestamptz)'
    kubectl create -f "$files/writer.yaml"
    wait_for_pod writer
    containers "$selector" >containers
}

check() {
    # The fault lasts until a lock from before it would have expired.
    assert_primary_after $((EPOCHSECONDS + ttl_seconds))
    # Patroni has just renewed its lock, and does so every 10 s. Each next fault begins at another point of that cycle.
    wait_for_write_after $((EPOCHSECONDS + $1))
}

finish() {
    assert_primary_after "$EPOCHSECONDS"
    wait_for_replicas
}
