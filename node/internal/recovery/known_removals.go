package recovery

import (
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// knownRemovalsFile is the file in which older releases recorded the IDs of the removed members, if the node used a
// host program's log. It is no longer written, because a node now preserves its whole state from before a rollback.
const knownRemovalsFile = "known-removals"

// readKnownRemovals returns the IDs in [knownRemovalsFile], or none if the file is missing.
func readKnownRemovals(n *local.Node) (ids []string, err error) {
	var removed []dkek.NodeID
	if err := readCBORFile(n, knownRemovalsFile, &removed); err != nil {
		return nil, err
	}
	for _, id := range removed {
		ids = append(ids, id.String())
	}
	return ids, nil
}
