#!/bin/bash
# The image's entrypoint, also installed as `cassandra`. It starts a node with the settings of the
# official Cassandra image or Bitnami's, or runs any other command. See docs/operate/install.md.
set -euo pipefail

log() {
  local message=${2//\\/\\\\}
  TZ=UTC printf '{"timestamp":"%(%FT%TZ)T","level":"%s","fields":{"message":"%s"},"target":"entrypoint"}\n' \
    -1 "$1" "${message//\"/\\\"}"
}
warn() { log WARN "$*"; }
fail() { log ERROR "$*" && exit 1; }

# default NAME VALUE: exports NAME unless it is already set or VALUE is empty.
default() { [[ -n ${!1:-} || -z $2 ]] || export "$1=$2"; }

# take_verbatim NAME: sets `value` to CASSANDRA_NAME and marks it as used. As in Bitnami's image, the
# contents of the file CASSANDRA_NAME_FILE take precedence.
declare -A used
take_verbatim() {
  local name=CASSANDRA_$1 file=CASSANDRA_$1_FILE
  if [[ -n ${!file:-} ]]; then
    [[ -f ${!file} && -r ${!file} ]] || fail "cannot read the file that $file names"
    export "$name=$(<"${!file}")"
  fi
  used[$name]=1 used[$file]=1 value=${!name:-}
}

# take NAME: the same without quotes, which the Cassandra image loses by pasting values into YAML.
take() {
  take_verbatim "$1"
  if [[ $value == \'*\' || $value == \"*\" ]]; then value=${value:1:-1}; fi
}

is_yes() { [[ ${1,,} =~ ^(1|true|yes)$ ]]; }

is_ip() { [[ $1 =~ ^[0-9.]+$ || $1 == *:* ]]; }

translate_addresses() {
  take BROADCAST_ADDRESS
  [[ $value == auto ]] || default HELENUS_CLUSTER_BROADCAST_ADDRESS "$value"
  take LISTEN_ADDRESS
  if [[ $value != auto && $value != 0.0.0.0 ]]; then
    default HELENUS_CLUSTER_BROADCAST_ADDRESS "$value"
    if is_ip "$value"; then default HELENUS_LISTEN_INTERNODE_ADDRESS "$value"; fi
  fi
  take BROADCAST_RPC_ADDRESS
  default HELENUS_CLUSTER_BROADCAST_RPC_ADDRESS "$value"
  take RPC_ADDRESS
  [[ $value != localhost ]] || value=127.0.0.1
  if is_ip "$value" && [[ ${HELENUS_LISTEN_ADDRESS:-} == 0.0.0.0 ]]; then
    default HELENUS_LISTEN_INTERNODE_ADDRESS 0.0.0.0
    HELENUS_LISTEN_ADDRESS=$value
  elif [[ -n $value ]]; then
    warn "ignoring CASSANDRA_RPC_ADDRESS=$value: listening on ${HELENUS_LISTEN_ADDRESS:-127.0.0.1}"
  fi
  take CQL_PORT_NUMBER && default HELENUS_LISTEN_NATIVE_TRANSPORT_PORT "$value"
  take TRANSPORT_PORT_NUMBER && default HELENUS_LISTEN_STORAGE_PORT "$value"
  # The node detects its address from the default route, which an internal network lacks.
  if [[ -z ${HELENUS_CLUSTER_BROADCAST_ADDRESS:-} && -z $(ip -4 route list 0/0) ]]; then
    value=$(ip -o -4 address | awk '$2 != "lo" { sub("/.*", "", $4); print $4; exit }')
    default HELENUS_CLUSTER_BROADCAST_ADDRESS "$value"
  fi
}

translate_location() {
  take DATACENTER && local dc=$value
  take DC && dc=${value:-$dc}
  take RACK && local rack=$value
  take ENDPOINT_SNITCH
  case ${value##*.} in
  '' | SimpleSnitch)
    # Applications written for such a cluster name datacenter1 in their replication and drivers.
    if [[ ${dc:-datacenter1} != datacenter1 || ${rack:-rack1} != rack1 ]]; then
      warn "ignoring CASSANDRA_DC, CASSANDRA_DATACENTER and CASSANDRA_RACK, as Cassandra does without" \
        "CASSANDRA_ENDPOINT_SNITCH=GossipingPropertyFileSnitch"
    fi
    return
    ;;
  GossipingPropertyFileSnitch) dc=${dc:-dc1} ;;
  *) warn "$value has no equivalent: the location comes from CASSANDRA_DC and CASSANDRA_RACK" ;;
  esac
  default HELENUS_DATA_CENTER "$dc"
  default HELENUS_RACK "$rack"
}

translate_login() {
  take AUTHENTICATOR && local authenticator=${value##*.}
  take AUTHORIZER
  take USERNAME && local user=$value
  take USER && user=${value:-$user}
  take_verbatim PASSWORD && local password=$value
  take PASSWORD_SEEDER && local is_seeder=$value
  case $authenticator in
  PasswordAuthenticator) ;;
  '')
    if [[ -z $password ]]; then
      if is_yes "${ALLOW_EMPTY_PASSWORD:-}"; then return; fi
      [[ -n $user ]] || is_yes "$is_seeder" || return 0
    fi
    ;;
  AllowAllAuthenticator)
    [[ -z $password ]] || warn "ignoring CASSANDRA_PASSWORD, as Cassandra does with $authenticator"
    return
    ;;
  # The node refuses to start, unless its own settings require a login.
  *) return ;;
  esac
  default HELENUS_AUTH_AUTHENTICATOR password
  default HELENUS_AUTH_SUPERUSER_NAME "$user"
  [[ -n ${HELENUS_AUTH_SUPERUSER_PASSWORD_FILE:-} ]] || default HELENUS_AUTH_SUPERUSER_PASSWORD "$password"
}

# Without PEM files, the node refuses to start and names the settings that it needs.
translate_tls() {
  take CLIENT_ENCRYPTION && local client=$value
  take INTERNODE_ENCRYPTION && local internode=${value:-none}
  is_yes "$client" || [[ ${internode,,} != none ]] || return 0
  take SSL_CERT_FILE && local certificate=${value:-/bitnami/cassandra/certs/tls.crt}
  take SSL_KEY_FILE && local key=${value:-/bitnami/cassandra/certs/tls.key}
  [[ -f ${HELENUS_TLS_CERTIFICATE_FILE:-$certificate} ]] || return 0
  default HELENUS_TLS_CERTIFICATE_FILE "$certificate"
  default HELENUS_TLS_KEY_FILE "$key"
  if is_yes "$client"; then default HELENUS_TLS_CLIENT required; fi
  if [[ ${internode,,} != none ]]; then
    default HELENUS_TLS_INTERNODE required
    take SSL_CA_FILE && default HELENUS_TLS_CA_FILE "$value"
  fi
}

# translate_jvm_options OPTION...
translate_jvm_options() {
  local option ignored=()
  for option in "$@"; do
    case $option in
    -Dcassandra.replace_address=* | -Dcassandra.replace_address_first_boot=*)
      default HELENUS_CLUSTER_REPLACE_ADDRESS "${option#*=}" ;;
    # The value may be a password.
    *) ignored+=("${option%%=*}") ;;
    esac
  done
  [[ ${#ignored[@]} == 0 ]] || warn "ignoring JVM options without an equivalent: ${ignored[*]}"
}

translate_environment() {
  translate_addresses
  translate_location
  translate_login
  translate_tls
  take CLUSTER_NAME && default HELENUS_CLUSTER_NAME "$value"
  take NUM_TOKENS && default HELENUS_CLUSTER_NUM_TOKENS "$value"
  take SEEDS
  if [[ -n $value && -z ${HELENUS_CLUSTER_SEEDS:-} ]]; then
    # Compose files start their seeds one after another.
    default HELENUS_CLUSTER_SEEDS "${value// /}"
    default HELENUS_CLUSTER_SEED_TIMEOUT 5s
  fi
  local name
  for name in "${!CASSANDRA_@}"; do
    [[ -n ${used[$name]:-} ]] || warn "ignoring $name, which has no equivalent"
  done
  for name in MAX_HEAP_SIZE HEAP_NEWSIZE; do
    [[ -z ${!name:-} ]] || warn "ignoring $name: the node sizes its caches from the container's memory limit"
  done
}

# Fails where a new, empty database would hide existing data or miss the intended volume.
check_volumes() {
  [[ $HELENUS_DATA_DIR == /var/lib/cassandra/data/helenus && $* != *--data-dir* ]] || return 0
  if [[ -e /var/lib/helenus ]]; then
    fail "the image keeps its data under /var/lib/cassandra: mount the volume there, or set" \
      "HELENUS_DATA_DIR=/var/lib/helenus"
  elif grep -qE ' /bitnami(/cassandra(/data)?)? ' /proc/mounts; then
    fail "the image keeps its data under /var/lib/cassandra, not /bitnami: mount an empty volume" \
      "there, or set HELENUS_DATA_DIR to a directory in this one"
  elif [[ -e /var/lib/cassandra/IDENTITY ]]; then
    fail "the volume is itself a data directory: set HELENUS_DATA_DIR=/var/lib/cassandra"
  elif [[ -d /var/lib/cassandra/data/system_schema && ! -d $HELENUS_DATA_DIR ]]; then
    fail "/var/lib/cassandra contains Cassandra's files, which Helenus cannot read: use an empty" \
      "volume, or create $HELENUS_DATA_DIR to start an empty database beside them"
  fi
}

# serve OPTION...: replaces this process with a node, which never runs as root.
serve() {
  # Cassandra logs to standard output, and scripts search `docker logs | grep`.
  exec 2>&1
  export JVM_EXTRA_OPTS="${JVM_EXTRA_OPTS:-} ${jvm_options[*]}"
  # shellcheck disable=SC2086 # The options are separated by spaces.
  translate_jvm_options ${JVM_OPTS:-} $JVM_EXTRA_OPTS
  translate_environment
  check_volumes "$@"
  # The node compares its configuration with the variables, the JVM options and cassandra.yaml.
  set -- --as-cassandra "$@"
  [[ $EUID == 0 ]] || exec helenus serve "$@"
  # Docker creates bind mounts as root.
  mkdir -p "$HELENUS_DATA_DIR"
  local dir=$HELENUS_DATA_DIR
  find "$dir/" ! -user cassandra -exec chown -h cassandra:cassandra {} +
  while dir=${dir%/*} && [[ $dir == /var/lib/cassandra* ]]; do chown cassandra "$dir"; done
  # shellcheck disable=SC2016 # Expanded by the inner shell.
  exec su -p -s /bin/bash -c 'exec /usr/local/bin/helenus serve "$@"' -- cassandra helenus "$@"
}

set -f
jvm_options=()
if [[ ${0##*/} == cassandra ]]; then
  set -- cassandra "$@"
elif [[ $# == 0 || $1 == -[fRD]* ]]; then
  set -- cassandra -f "$@"
elif [[ $1 == helenus && ${2:-} == serve ]]; then
  shift
elif [[ $1 == helenus && ($# == 1 || $2 == --*) ]]; then
  set -- "${2:-serve}" "${@:3}"
fi
case $1 in
cassandra)
  is_foreground=false
  for option in "${@:2}"; do
    case $option in
    -f | -fR | -Rf) is_foreground=true ;;
    -R) ;;
    *) jvm_options+=("$option") ;;
    esac
  done
  default CASSANDRA_CLUSTER_NAME "Test Cluster"
  if $is_foreground; then serve; else serve & fi
  ;;
serve) serve "${@:2}" ;;
-h | --help | -V | --version) exec helenus "$@" ;;
--*) serve "$@" ;;
*) if [[ $1 == */* ]] || type -P "$1" >/dev/null; then exec "$@"; else exec helenus "$@"; fi ;;
esac
