# Arguments: SERVICE. Delays the node's container, and thus the moment when it reads its settings.

# A scale-down must be able to find every pod that has read TARGET_REPLICAS.
echo "waiting for the DNS record of this pod"
while is_unknown "$HOSTNAME.$1-nodes"; do sleep 1; done

# The rest concerns an empty pod that may have to initialize the cluster.
[[ $HELENUS_CLUSTER_ALLOW_INITIALIZATION == true && ! -e $HELENUS_DATA_DIR/IDENTITY ]] || exit 0
echo "waiting for a ready pod, or for the Job $1-init-* to run. If that Job has completed, a cluster"
echo "has existed: bring back a pod that has its data, or see 'All volumes are lost' in the guide"
while is_unknown "$1-init" || ! has_address "$1-init"; do
  if has_ready_pod "$1"; then exit 0; fi
  sleep 1
done
# If a seed still has no record after a minute, the node starts and reports it.
for seed in ${HELENUS_CLUSTER_SEEDS//,/ }; do
  echo "waiting for the DNS record of $seed"
  while ((SECONDS < 60)) && is_unknown "$seed"; do sleep 1; done
done
