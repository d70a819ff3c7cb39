# Delays the first start until the seeds have DNS records. If one is still missing after a minute,
# the node starts and reports it.
[[ $HELENUS_CLUSTER_ALLOW_INITIALIZATION == true ]] || exit 0
for seed in ${HELENUS_CLUSTER_SEEDS//,/ }; do
  echo "waiting for the DNS record of $seed"
  while ((SECONDS < 60)) && is_unknown "$seed"; do sleep 1; done
done
