#!/usr/bin/env bash
# scripts/servers.sh [PYTHON]: installs the servers that tests/servers needs into .venv/servers, unless the
# machine has them. If a server cannot be installed, its tests are skipped; in CI, that is an error. PYTHON
# runs the tests, and has pip; by default that of .venv. SERVERS=backends installs only Redis, etcd and ZooKeeper,
# and SERVERS=postgres adds PostgreSQL.
set -euo pipefail

cd "$(dirname "$0")/.."
missing() { echo "$1" >&2; [ -z "${CI:-}" ] || exit 1; }

if PATH="$PWD/.venv/servers/bin:$PATH" command -v redis-server; then
    :
elif command -v micromamba > /dev/null; then
    micromamba create --yes --quiet --prefix .venv/servers --channel conda-forge "redis-server=$(scripts/pinned.sh redis-server)"
else
    missing "there is no redis-server: install Debian's redis-server, Homebrew's redis, or micromamba"
fi
scripts/etcd.sh .venv/servers || missing "there is no etcd: install Debian's etcd-server, or Homebrew's etcd"
if [ -e /usr/share/java/zookeeper.jar ] || [ -e .venv/servers/unpacked/usr/share/java/zookeeper.jar ]; then
    :
elif ! command -v java > /dev/null || ! scripts/unpack.sh .venv/servers bookworm libzookeeper-java libslf4j-java libnetty-java \
    libcommons-cli-java libdropwizard-metrics-java libsnappy-java; then
    missing "there is no ZooKeeper: install a JVM, and Debian's libzookeeper-java"
fi
[ "${SERVERS:-}" != backends ] || exit 0

if PATH="$PWD/.venv/servers/postgres/bin:$PATH" command -v postgres; then
    :
elif command -v micromamba > /dev/null; then
    micromamba create --yes --quiet --prefix .venv/servers/postgres --channel conda-forge "postgresql=$(scripts/pinned.sh postgresql)"
else
    missing "there is no postgres: install Debian's postgresql and put its directory bin on PATH, or micromamba"
fi
[ "${SERVERS:-}" != postgres ] || exit 0
unpacked=$PWD/.venv/servers/unpacked
if [ -x "$unpacked/usr/sbin/mariadbd" ] && [ -x "$unpacked/usr/sbin/pgbouncer" ]; then
    :
elif ! scripts/unpack.sh .venv/servers bookworm mariadb-server-core libaio1 libnuma1 liburing2 libmariadb3 libmariadb-dev \
    pgbouncer libc-ares2 libevent-2.1-7; then
    missing "there are no MariaDB and pgbouncer: install Debian's mariadb-server, libmariadb-dev and pgbouncer"
fi
# MariaDB's driver has no wheels for Linux, so it is built here, with the unpacked client library.
python=${1:-.venv/bin/python}
packages=$PWD/.venv/servers/$("$python" -c 'import sys; print(sys.implementation.cache_tag)')
if [ -d "$packages/mariadb" ]; then
    :
elif libraries=$(dirname "$unpacked"/usr/lib/*/libmariadb.so.3) && ! MARIADB_CONFIG=$unpacked/usr/bin/mariadb_config \
    CFLAGS="-O0 -I$unpacked/usr/include/mariadb" LDFLAGS="-L$libraries -Wl,-rpath,$libraries" \
    "$python" -m pip install --quiet --no-cache-dir --no-deps --target "$packages" --group mariadb; then
    missing "there is no driver of MariaDB: install Debian's libmariadb-dev, and the package mariadb"
fi
if PATH="$PWD/.venv/servers/unpacked/usr/bin:$PATH" command -v prometheus; then
    :
elif ! scripts/unpack.sh .venv/servers bookworm prometheus; then
    missing "there is no prometheus: install Debian's package"
fi
if PATH="$unpacked/usr/bin:$PATH" command -v memcached; then
    :
elif ! scripts/unpack.sh .venv/servers bookworm memcached libevent-2.1-7 libsasl2-2; then
    missing "there is no memcached: install Debian's package"
fi
if PATH="$unpacked/usr/sbin:$PATH:/usr/sbin" command -v nginx; then
    :
elif ! scripts/unpack.sh .venv/servers bookworm nginx; then
    missing "there is no nginx: install Debian's or Homebrew's package"
fi
# nss_wrapper gives the proxy's test its own hosts file.
if compgen -G "$unpacked/usr/lib/*/libnss_wrapper.so"; then
    :
elif ! scripts/unpack.sh .venv/servers bookworm libnss-wrapper; then
    missing "there is no nss_wrapper, so names with several addresses are not tested"
fi
# The browser for the dashboard's test, and any of its libraries that this machine lacks.
if PATH="$unpacked/usr/lib/chromium:$PATH" command -v chromium; then
    :
elif ! WITH_DEPENDENCIES=yes scripts/unpack.sh .venv/servers bookworm chromium; then
    missing "there is no chromium: install Debian's package"
fi
