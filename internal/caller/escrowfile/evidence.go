package escrowfile

import (
	"github.com/keycustodian/keycustodian/internal/cluster/missing"
)

// Evidence describes, for [missing.Find], the escrow files in dirs that belong to the cluster with this ID, or to a
// cluster that rebuilds connect with it. It includes packed and hidden files, and omits unreadable ones.
func Evidence(clusterID string, dirs ...string) (escrows []missing.Escrow) {
	var files []File
	for _, dir := range dirs {
		found, listSkipped := List(dir)
		files = append(files, found...)
		for _, s := range listSkipped() {
			if s.IsParsed() {
				s.Value.Path = s.Path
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
