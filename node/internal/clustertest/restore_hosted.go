package clustertest

import (
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// PlanHostedRestore plans the restore of a cluster whose host has been rolled back. Members that are stopped stay
// members, unless request.Lost names them.
func PlanHostedRestore(t *testing.T, c *nodetest.Cluster, request operator.Restore) (r *Restore, err error) {
	t.Helper()
	r = &Restore{t: t, c: c, request: request}
	for _, m := range c.Members {
		c.Network.Heal(restoreHost, m.Host)
		if m.Node != nil && m.Err() == nil && LocalOf(m.Node).IsMember() {
			r.nodes = append(r.nodes, m)
			r.pin(m)
		}
	}
	for _, running := range r.nodes {
		r.file.Cluster.Incarnation = max(r.file.Cluster.Incarnation, running.View().Incarnation())
		for m := range running.View().Members() {
			isPinned := func(e api.Endpoint) bool { return e.ID == m.ID.String() }
			if !slices.ContainsFunc(r.file.Cluster.Members, isPinned) {
				r.file.Cluster.Members = append(r.file.Cluster.Members,
					api.Endpoint{ID: m.ID.String(), Name: m.Name, Address: m.Addr, Fingerprint: m.Fingerprint.String()})
			}
		}
	}
	r.request.ReviewLost = true
	r.author = r.connect(c.Operators[0])
	r.Plan, err = r.author.PlanRestore(t.Context(), r.request)
	return r, err
}

// RestoreHosted calls [PlanHostedRestore] and [Restore.Switch], which must succeed, and returns the review.
func RestoreHosted(t *testing.T, c *nodetest.Cluster, request operator.Restore) (review []string) {
	t.Helper()
	r, err := PlanHostedRestore(t, c, request)
	Must(t, err)
	review = r.Review()
	Must(t, r.Switch())
	return review
}
