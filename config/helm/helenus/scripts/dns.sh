# Completes a name in this pod's namespace, which is the first search domain.
qualify() { awk -v name="$1" '$1 == "search" { print name "." $2 }' /etc/resolv.conf; }

# Succeeds if DNS denies that the name exists.
#
# A cluster's DNS typically caches a denial for 30 seconds, by name and record type. Asking for the
# address too early would therefore hide it from everyone. Other types are denied just the same, and
# taking five of them in turn gives a fresh answer every seven seconds.
is_unknown() {
  local types=(srv mx cname ns any)
  nslookup -type="${types[EPOCHSECONDS / 7 % 5]}" "$(qualify "$1")" 2>&1 | grep -q NXDOMAIN
}

has_address() { nslookup -type=a "$(qualify "$1")" 2>&1 | grep -q '^Name:'; }

has_ready_pod() { ! is_unknown "$1" && nc -w 5 "$1" 9042 -e true; }
