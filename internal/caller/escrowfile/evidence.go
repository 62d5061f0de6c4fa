package escrowfile

import (
	"github.com/keycustodian/keycustodian/internal/cluster/missing"
)

// Evidence describes, for [missing.Find], the escrow files in dirs that belong to the cluster with this ID, or to a
// cluster that rebuilds connect with it. Files that cannot be read are omitted.
func Evidence(clusterID string, dirs ...string) (escrows []missing.Escrow) {
	var files []File
	for _, dir := range dirs {
		found, _ := List(dir)
		files = append(files, found...)
	}
	related := relatedClusters(files, clusterID)
	for _, f := range files {
		if related[f.clusterID()] {
			escrows = append(escrows, missing.Escrow{Path: f.Path, KCV: f.Sharing.Plan.KCV, Time: f.Time})
		}
	}
	return escrows
}
