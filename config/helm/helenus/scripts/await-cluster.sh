# Arguments: SERVICE. Ends once a pod of the service is ready, which shows that the cluster exists.
echo "waiting for a ready pod; 'helenus ready' in each pod says what it is waiting for"
while is_unknown "$1" || ! nc -w 5 "$1" 9042 -e true; do sleep 1; done
