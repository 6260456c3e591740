#!/usr/bin/env bash
# Runs Celery's own tests, and real products that are built on Celery or BullMQ, on sched. Installs
# them from PyPI and npm in .tools/products. The products call home, so the tests get a network of
# their own.
#
#   tests/products/run.sh PART…    own-5.7, own-5.6, pretix, allianceauth or medusa
#   TARGET_DIR=…                   folder of the programs (default: target/debug)
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

export PATH=$PWD/.tools/node/bin:$PATH

tools=$(realpath -m .tools/products)
declare -A CELERY_VERSIONS=([own-5.7]=5.7.0 [own-5.6]=5.6.3)
PRETIX=pretix==2026.10.1
ALLIANCE_AUTH=allianceauth==5.5.0
MEDUSA_VERSION=2.21.2

pip_in() {
    "$1/bin/python" -m pip --quiet --disable-pip-version-check "${@:2}"
}

# Celery's source package has its tests.
install_celery() {
    local folder=$1 version=$2
    pip_in "$folder" download --no-deps --no-binary celery --dest "$folder" "celery==$version"
    mkdir "$folder/source"
    tar --extract --file "$folder/celery-$version.tar.gz" --directory "$folder/source" \
        --strip-components 1 --exclude "celery-$version/celery"
    pip_in "$folder" install "celery[redis]==$version" "kombu==${version%.*}.*" pydantic \
        'pytest==9.*' pytest-timeout
}

# Alliance Auth requires the driver for MySQL, which needs a compiler. The test uses SQLite.
install_alliance_auth() {
    local folder=$1
    pip_in "$folder" install --no-deps "$ALLIANCE_AUTH"
    sed -n '/mysqlclient\|extra ==/!s/^Requires-Dist: //p' \
        "$folder"/lib/*/site-packages/allianceauth-*/METADATA >"$folder/requirements.txt"
    pip_in "$folder" install --requirement "$folder/requirements.txt" pydantic
}

install_medusa() {
    local folder=$1
    npm install --silent --ignore-scripts --no-audit --prefix "$folder" \
        @medusajs/{medusa,framework,cli}@"$MEDUSA_VERSION"
}

install() {
    local part=$1 folder=$tools/$1
    [ ! -e "$folder/ready" ] || return 0

    rm -rf "$folder"
    [ "$part" = medusa ] || "$(realpath .tools/python/wheels/oldest/python)" -m venv "$folder"
    case $part in
        medusa) install_medusa "$folder" ;;
        own-*) install_celery "$folder" "${CELERY_VERSIONS[$part]}" ;;
        pretix) pip_in "$folder" install "$PRETIX" pydantic ;;
        allianceauth) install_alliance_auth "$folder" ;;
    esac
    touch "$folder/ready"
}

if [ $# = 0 ]; then
    echo "expected any of own-5.7, own-5.6, pretix, allianceauth and medusa" >&2
    exit 2
fi

scripts/setup.sh client interpreters postgresql valkey
for part in "$@"; do
    install "$part"
    unshare --net sh -c 'ip link set lo up && exec "$@"' sh \
        .tools/python/bin/python -m pytest --quiet --capture=no -p no:cacheprovider \
        -o pythonpath="$PWD/clients/python $PWD/clients/conformance" tests/products -k "$part"
done
