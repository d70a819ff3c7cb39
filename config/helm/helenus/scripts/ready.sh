# The readiness probe. After a start, it also waits until the node sees every member as up.
#
# The node itself waits only briefly, but DNS may give it the former addresses of its peers for 30
# seconds. The wait is limited, because a member may really be down. start.sh resets it.
helenus ready >/dev/null || exit 1
deadline=/dev/shm/peer-deadline
[[ -s $deadline ]] || echo $((EPOCHSECONDS + 45)) >$deadline
if ((EPOCHSECONDS >= $(<$deadline))); then exit 0; fi
status=$(helenus status --json) || exit 1
if echo "$status" | grep -q '"status": "[^U]'; then
  echo "waiting up to 45 seconds for the members that 'helenus status' shows as down"
  exit 1
fi
echo 0 >$deadline
