package clustertest

import (
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// ClientHost is the host in the cluster's network from which the clients of [Dial] connect.
const ClientHost = "127.0.2.1"

// WithHint returns the text of err followed by its advice, whether err comes from the API or from within a node.
func WithHint(err error) string {
	if err == nil {
		return ""
	}
	if apiErr, ok := errors.AsType[*api.Error](err); ok && !hints.Has(err) {
		return err.Error() + ": " + apiErr.Hint
	}
	return hints.Explain(err)
}

// Must ends the test if there is an error.
func Must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// Dial returns a client of these members that has the key of who. It is closed with the test at the latest.
func Dial(c *nodetest.Cluster, who *nodetest.Operator, members ...*nodetest.Member) *client.Client {
	c.T.Helper()
	config := client.Config{Key: who.Key, Dial: c.Network.Host(ClientHost).Dial}
	for _, m := range members {
		config.Addresses, config.Members = append(config.Addresses, m.Addr()),
			append(config.Members, m.Fingerprint().String())
	}
	remote, err := client.New(config)
	Must(c.T, err)
	c.T.Cleanup(remote.Close)
	return remote
}

// Call sends one request of the first operator to a member. It must succeed.
func Call(c *nodetest.Cluster, m *nodetest.Member, route string, request, answer any) {
	c.T.Helper()
	remote := Dial(c, c.Operators[0], m)
	defer remote.Close()
	_, err := remote.Do(c.T.Context(), route, request, answer)
	Must(c.T, err)
}

// StatusOn returns a member's status, and its warnings of one topic, each on a line.
func StatusOn(c *nodetest.Cluster, m *nodetest.Member, topic api.Topic) (s api.Status, warnings string) {
	c.T.Helper()
	Call(c, m, api.ClusterStatus, nil, &s)
	for i := range s.Topics {
		if s.Topics[i] == topic {
			warnings += s.Warnings[i] + "\n"
		}
	}
	return s, warnings
}
