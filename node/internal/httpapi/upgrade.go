package httpapi

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
)

func upgradeCluster(ctx context.Context, r *request, _ *api.UpgradeRequest) (api.Upgrade, error) {
	version, err := r.node.UpgradeCommandVersion(ctx, r.asCaller())
	return api.Upgrade{CommandVersion: version}, err
}
