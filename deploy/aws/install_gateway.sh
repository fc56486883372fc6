# Ends the installation of a gateway. Its group puts the machine into service, in place of an old
# one, only after this report. While the gateway is not ready, install.sh tries again.
curl --silent --show-error --fail --max-time 10 --retry 10 --retry-delay 2 --retry-connrefused \
  "http://$address:$http_port/readyz"
aws autoscaling complete-lifecycle-action --region "$region" --auto-scaling-group-name "$group" \
  --lifecycle-hook-name "$hook" --lifecycle-action-result CONTINUE \
  --instance-id "$(</var/lib/cloud/data/instance-id)"
