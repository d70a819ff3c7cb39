# Arguments: SERVICE. Ends once a pod of the service is ready, which shows that the cluster exists.
echo "waiting for a ready pod; 'helenus ready' in each pod says what it is waiting for"
until has_ready_pod "$1"; do sleep 1; done
