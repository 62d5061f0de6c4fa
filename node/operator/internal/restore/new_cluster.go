package restore

import (
	"errors"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// NewCluster makes a restore start another cluster. Its evidence consists of backup files alone. The original's nodes
// are not contacted: they accept no new operator's key, and their states keep changing during a rehearsal.
type NewCluster struct {
	Original  *trust.Store    // the original's cluster file, which decides which backups count, and is only read
	Operators fsm.OperatorSet // of the new cluster
}

// sessionOfOriginal returns a copy of s, the new cluster's session, with the original's pins and without a client.
func (n *NewCluster) sessionOfOriginal(s *session.Session) *session.Session {
	original := *s
	original.Client, original.Trust = nil, n.Original
	return &original
}

// checkOperators calls the function of that name. A new cluster has its own operators, so it can start from evidence
// that is older than the cluster file's, if the user accepts the loss of the later changes.
func (c *collector) checkOperators(merged *fsm.View) error {
	err := checkOperators(merged, c.pinnedOperators)
	mismatch, ok := errors.AsType[*OperatorsError](err)
	if !ok || c.options.NewCluster == nil || mismatch.Restored >= mismatch.Pinned {
		return err
	}
	loss := mismatch.Error() + ", so later changes of the policy and of anything else are missing"
	if !c.options.AcceptLoss {
		return &LossError{Losses: []string{loss}}
	}
	c.warn(labelLost, "%s", loss)
	return nil
}

// useForNewCluster makes r the result for a new cluster, which gives up no member of the original.
func (r *Result) useForNewCluster(n *NewCluster) {
	var stolen []dkek.NodeID
	for _, m := range r.Lost {
		if id, err := trust.ParseClusterID(m.ID); err == nil && m.Stolen { // the two IDs have the same format
			stolen = append(stolen, dkek.NodeID(id))
		}
	}
	r.Lost = nil
	r.lines = slices.DeleteFunc(r.lines, func(line review.Line) bool { return line.Label == labelGivenUp })
	r.start = func(terms fsm.IncarnationTerms) (*fsm.View, error) {
		terms.Stolen = stolen
		return r.Merged.StartNewCluster(terms, n.Operators)
	}
}
