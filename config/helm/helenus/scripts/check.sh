# Arguments: REPLICAS FIRST_SURPLUS_POD COMMAND...
# Checks a change that was rendered without seeing the release, as in a rollback or with Argo CD.
# The CURRENT_ variables describe the release before the change, and are unset before its install.
if [[ ${CURRENT_CLUSTER_NAME:-$HELENUS_CLUSTER_NAME} != "$HELENUS_CLUSTER_NAME" ]]; then
  echo "clusterName cannot change: the volumes belong to '$CURRENT_CLUSTER_NAME'"
  exit 1
fi
if [[ ${CURRENT_DATA_CENTER:-$HELENUS_DATA_CENTER} != "$HELENUS_DATA_CENTER" ]]; then
  echo "dataCenter cannot change: the volumes belong to '$CURRENT_DATA_CENTER'"
  exit 1
fi
# DNS also knows the pods that `kubectl scale` has added.
if ((${CURRENT_REPLICAS:-0} > $1)) || nslookup -type=srv "$(qualify "$2")" | grep -q 'service ='; then
  exec "${@:3}"
fi
echo "this change removes no pod"
