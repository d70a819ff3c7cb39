# Arguments: SERVICE REPLICAS COMMAND... Runs the command once no surplus pod can add a member.
#
# A container that started before this change still has the former TARGET_REPLICAS, and could join
# after the decommissions. So each pod must either confirm that it will not (start.sh), or have no
# DNS record, in which case it has yet to read that variable (await-seeds.sh).
has_confirmed() { [[ $(timeout 5 nc "$2.$1-nodes" 7001 </dev/null 2>/dev/null) == "$2" ]]; }

# An earlier denial may have been cached before this change.
has_not_started() { ((SECONDS > 35)) && is_unknown "$2.$1-nodes"; }

await_pod() {
  echo "checking that $2 is not about to join"
  until has_confirmed "$@" || has_not_started "$@"; do
    if ((SECONDS > 120)); then
      echo "cannot scale down: $2 is down, or may still join. Try again once it is ready, or see" \
        "'Remove a pod that does not start' in the guide"
      return 1
    fi
    sleep 1
  done
}

# A pod that keeps restarting answers only briefly, so all are watched at once.
checks=()
for ((ordinal = $2; ; ordinal++)); do
  # `kubectl scale` may have added pods that Helm does not know.
  ((ordinal < ${CURRENT_REPLICAS:-0})) || has_address "$1-$ordinal.$1-nodes" || break
  await_pod "$1" "$1-$ordinal" &
  checks+=($!)
done
for check in "${checks[@]}"; do wait "$check" || exit 1; done
exec "${@:3}"
