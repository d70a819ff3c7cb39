# Arguments: OPTIONS... Checks the node's configuration. A warning, such as that of a misspelled
# variable, counts as an error.
if problems=$(helenus config "$@" 2>&1 >/dev/null) && [[ -z $problems ]]; then exit 0; fi
echo "$problems"
echo "correct the value 'settings', 'env' or 'resources', and run 'helm upgrade'. If the release" \
  "already has it, edit the output of 'helm get values -o yaml', and upgrade with that file"
exit 1
