package escrowfile

import (
	"github.com/keycustodian/keycustodian/internal/cluster/missing"
	"github.com/keycustodian/keycustodian/internal/system/filescan"
)

// Evidence describes, for [missing.Find], the escrow files in dirs that belong to the cluster with this ID, or to a
// cluster that rebuilds connect with it. It includes hidden files, and omits unreadable ones.
func Evidence(clusterID string, dirs ...string) (escrows []missing.Escrow) {
	var files []File
	for _, dir := range dirs {
		found, skipped := List(dir)
		files = append(files, found...)
		for _, s := range skipped {
			if s.Class == filescan.Hidden {
				files = append(files, s.Value)
			}
		}
	}
	related := relatedClusters(files, clusterID)
	for _, f := range files {
		if related[f.clusterID()] {
			escrows = append(escrows, missing.Escrow{Path: f.Path, KCV: f.Sharing.Plan.KCV, Time: f.Time})
		}
	}
	return escrows
}
