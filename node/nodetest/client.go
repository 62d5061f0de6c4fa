package nodetest

import (
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator"
)

// Client registers and returns a new remote client, which connects to the running members over the
// cluster's network. It has its own key and is permitted every verb on every key prefix. It is
// closed when the test ends.
func (c *Cluster) Client() *client.Client {
	c.T.Helper()
	c.clients++
	own := NewOperator(fmt.Sprintf("client-%d", c.clients))
	body := &fsm.ClientAdd{
		Name: own.Name, Fingerprint: own.Public().Fingerprint(), Role: fsm.RoleUser,
		Prefixes: []string{""}, Verbs: fsm.AllVerbs,
	}
	if err := c.Leader().ProposeAs(c.T.Context(), c.Operators[0].Public().Fingerprint(), body); err != nil {
		c.T.Fatalf("client: %v", err)
	}
	config := client.Config{Key: own.Key, Cluster: c.Leader().Cluster().String()}
	for _, m := range c.Members {
		if m.Node != nil {
			config.Addresses = append(config.Addresses, m.Addr())
			config.Members = append(config.Members, m.Fingerprint().String())
		}
	}
	return c.connect(config, fmt.Sprintf("127.0.1.%d", c.clients))
}

// OperatorConfig returns a configuration with which [operator.New] acts as Operators[who]. It pins the current
// members and operators in memory, so members that join later must be accepted explicitly.
func (c *Cluster) OperatorConfig(who int) operator.Config {
	c.T.Helper()
	members, operators := c.Leader().Pins()
	file := &client.ClusterFile{Format: client.ClusterFormat, Cluster: members, Operators: &operators}
	key := c.Operators[who].Key
	remote := c.connect(file.Config(key), fmt.Sprintf("127.0.2.%d", who+1))
	return operator.Config{Client: remote, Signer: key, Cluster: file}
}

// connect returns a client on a host of the cluster's network. It is closed when the test ends.
func (c *Cluster) connect(config client.Config, host string) *client.Client {
	c.T.Helper()
	if c.Network != nil { // otherwise the members use the test's own network
		config.Dial = c.Network.Host(host).Dial
	}
	remote, err := client.New(config)
	if err != nil {
		c.T.Fatalf("client: %v", err)
	}
	c.T.Cleanup(remote.Close)
	return remote
}

// Socket returns a client that connects in memory to the local socket of a running member. The client works until
// the member stops.
func (c *Cluster) Socket(m *Member) *client.Client {
	c.T.Helper()
	local, err := client.New(client.Config{Addresses: []string{"unix:" + m.Name}, DialSocket: m.DialSocket})
	if err != nil {
		c.T.Fatalf("socket: %v", err)
	}
	c.T.Cleanup(local.Close)
	return local
}
