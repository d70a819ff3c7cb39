# Arguments: SERVICE SECONDS. Keeps a node serving until the cluster can spare it.
while ((SECONDS < $2)) && timeout 20 helenus ready; do
  if timeout 20 helenus canstop --allow-unavailable; then exit 0; fi
  # The release is being uninstalled, so no other pod will return.
  if is_unknown "$1"; then exit 0; fi
  sleep 2
done
# A hung process would ignore SIGTERM for the whole grace period.
timeout 20 helenus alive || killall -KILL helenus
