# Arguments: SERVICE ARGUMENTS... Starts the node, and limits what it may do if it is no member.
# Makes ready.sh wait for the peers again. The file outlasts a container.
rm -f /dev/shm/peer-deadline

is_installing() {
  for _ in 1 2 3; do
    if has_address "$1-init"; then return 0; fi
    sleep 1
  done
  return 1
}
if [[ $HELENUS_CLUSTER_ALLOW_INITIALIZATION == true ]] && ! is_installing "$1"; then
  export HELENUS_CLUSTER_ALLOW_INITIALIZATION=false
fi
# Tells await-surplus.sh that this container will not add a member from now on.
confirm() { exec nc -ll -p 7001 -e echo "$POD_NAME"; }

# A pod that is about to be removed may replace its former self, but must not add a member.
if [[ -n $TARGET_REPLICAS ]] && ((${POD_NAME##*-} >= TARGET_REPLICAS)); then
  echo "Helm was last asked for $TARGET_REPLICAS pods, so $POD_NAME does not join as a new member." \
    "To keep it, set a higher 'replicas' with 'helm upgrade'"
  export HELENUS_CLUSTER_REPLACE_ADDRESS=$HELENUS_NODE_NAME
  confirm &
  # The node exits at once if it has nothing to replace, which also ends the confirmation.
  sleep 10
else
  {
    until helenus ready &>/dev/null; do sleep 1; done
    confirm
  } &
fi
exec docker-entrypoint.sh "${@:2}"
