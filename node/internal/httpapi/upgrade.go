package httpapi

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
)

// upgradeCluster handles a request to raise the cluster's command version, and returns the version that is then active.
func upgradeCluster(ctx context.Context, r *request, _ *api.UpgradeRequest) (api.Upgrade, error) {
	version, err := r.node.UpgradeCommandVersion(ctx, r.asCaller())
	return api.Upgrade{CommandVersion: version}, err
}
