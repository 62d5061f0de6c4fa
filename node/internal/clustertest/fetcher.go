package clustertest

import (
	"errors"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// AddFetcher adds a fetcher named offsite, with the approval of all operators. No other ceremony may be open.
func (f *Fixture) AddFetcher() *nodetest.Operator {
	c, key := f.Cluster, nodetest.NewOperator("offsite")
	operator := Dial(c, c.Operators[0], c.Leader())
	add := api.ClientAddRequest{Name: key.Name, Public: key.Public().Public, Role: api.Fetcher}
	if _, err := operator.ClientAdd(c.T.Context(), add); !errors.Is(err, &api.Error{Code: api.CodeUnapproved}) {
		c.T.Fatalf("adding a fetcher without approval: %v", err)
	}
	for ceremony := range c.Leader().View().OpenCeremonies() {
		c.Approve(ceremony.ID, len(c.Operators))
	}
	_, err := operator.ClientAdd(c.T.Context(), add)
	Must(c.T, err)
	return key
}
