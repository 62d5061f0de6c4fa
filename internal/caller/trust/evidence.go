package trust

import (
	"github.com/keycustodian/keycustodian/internal/cluster/missing"
	"github.com/keycustodian/keycustodian/node/client"
)

// Evidence converts a cluster file for [missing.Find]. It returns nil if file is nil. A list of operators that is
// damaged is omitted.
func Evidence(file *client.ClusterFile) *missing.ClusterFile {
	if file == nil {
		return nil
	}
	evidence := &missing.ClusterFile{Cluster: file.Cluster}
	if file.Operators != nil {
		if set, err := OperatorSetFromWire(file.Cluster.ID, *file.Operators); err == nil {
			evidence.Operators = set
		}
	}
	return evidence
}
