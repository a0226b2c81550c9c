#!/bin/sh
# Points the Service $SERVICE to the pod $POD for as long as that pod has the primary.
#
# The selector names one pod, so the Service never has two endpoints, and a pod that is cut off has nothing to undo. The
# primary repeats its request, which corrects a late request of its predecessor. Kubernetes stores only real changes.
set -u
trap exit TERM

while :; do
	if curl --silent --fail --max-time 2 --output /dev/null http://127.0.0.1:8008/primary; then
		echo "Authorization: Bearer $(cat /account/token)" |
			curl --silent --show-error --fail --max-time 5 --output /dev/null --cacert /account/ca.crt \
				--request PATCH --header @- --header 'Content-Type: application/merge-patch+json' \
				--data '{"spec": {"selector": {"statefulset.kubernetes.io/pod-name": "'"$POD"'"}}}' \
				"https://kubernetes.default.svc/api/v1/namespaces/$NAMESPACE/services/$SERVICE"
		sleep 2
	else
		sleep 0.5
	fi
done
