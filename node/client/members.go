package client

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/api"
)

const (
	// maxUnconfirmed bounds the members that a node can make a client remember on its word alone.
	maxUnconfirmed = 64
	// maxEndpointBytes bounds the ID, name and address of a member together, in bytes.
	maxEndpointBytes = 512
)

// ErrOlder means that all nodes that answered know only a list of members that was replaced
// since.
var ErrOlder = errors.New("client: the nodes that answer know an older list of members than this client does")

// Pins are the members whose keys a client accepts.
type Pins struct {
	// Cluster is the last list that members have confirmed, and at first that of the [Config].
	Cluster api.Cluster
	// Unconfirmed are members that too few others have named, the newest first. The client asks
	// them too, but their lists confirm nothing: a node that lies may have invented them.
	Unconfirmed []api.Endpoint
	// Warning says what the last refresh left undone, or is nil: the cluster file could not be written,
	// or a member stays pinned because too few others confirm that it is gone.
	Warning error
}

// Pins returns the members whose keys the client accepts now.
func (c *Client) Pins() Pins {
	c.mu.Lock()
	defer c.mu.Unlock()
	p := c.members
	p.Cluster.Members, p.Unconfirmed = slices.Clone(p.Cluster.Members), slices.Clone(p.Unconfirmed)
	return p
}

// Confirmed returns the members whose lists count.
func (p Pins) Confirmed() []api.Endpoint {
	return slices.DeleteFunc(slices.Clone(p.Cluster.Members), func(m api.Endpoint) bool { return slices.Contains(p.Unconfirmed, m) })
}

// all returns the members in the order in which they are tried. If some are unconfirmed, most of the
// others did not answer.
func (p Pins) all() []api.Endpoint { return slices.Concat(p.Unconfirmed, p.Cluster.Members) }

// withUnconfirmed returns p with those members as unconfirmed that it lacks.
func (p Pins) withUnconfirmed(members []api.Endpoint) Pins {
	for _, m := range slices.Backward(members) {
		known := slices.ContainsFunc(p.all(), func(o api.Endpoint) bool { return o.Fingerprint == m.Fingerprint && o.Address == m.Address })
		if !known && isUsable(m) && len(p.Unconfirmed) < maxUnconfirmed {
			p.Unconfirmed = append([]api.Endpoint{m}, p.Unconfirmed...)
		}
	}
	return p
}

// isUsable reports whether a client can store an entry, and start with it.
func isUsable(m api.Endpoint) bool {
	_, _, err := net.SplitHostPort(m.Address)
	return err == nil && !strings.HasPrefix(strings.TrimSpace(m.Address), "unix:") && len(m.ID)+len(m.Name)+len(m.Address) <= maxEndpointBytes
}

// findByKey returns the member that has a key.
func findByKey(members []api.Endpoint, fingerprint string) (api.Endpoint, bool) {
	for _, m := range members {
		if strings.EqualFold(m.Fingerprint, fingerprint) {
			return m, true
		}
	}
	return api.Endpoint{}, false
}

// mergeAddresses appends those addresses of members that are not among addresses.
func mergeAddresses(addresses []string, members []api.Endpoint) []string {
	addresses = slices.Clone(addresses)
	for _, m := range members {
		if m.Address != "" && !slices.Contains(addresses, m.Address) {
			addresses = append(addresses, m.Address)
		}
	}
	return addresses
}

// setMembers makes the client trust and ask these members. The caller holds c.mu.
func (c *Client) setMembers(p Pins) {
	c.members, c.pins = p, map[Fingerprint]bool{}
	for _, m := range p.all() {
		if f, err := ParseFingerprint(m.Fingerprint); err == nil {
			c.pins[f] = true
		}
	}
	if addresses := mergeAddresses(nil, p.all()); !c.fixedAddresses && len(addresses) > 0 && !slices.Equal(addresses, c.addresses) {
		c.addresses, c.current = addresses, 0
	}
}

// Refresh asks the client's addresses for the cluster's members, and from then on uses the members'
// addresses. A client whose [Config] is from a cluster file refreshes by itself.
//
// A list replaces the client's own only if it is confirmed: at least two members that the client knows
// give it, and more than half of those that answer. If the client knows one member, that one is enough.
// Other lists only add to [Pins].Unconfirmed, so one node cannot make the client drop the others.
//
// The result is the confirmed list. If there is none, it is the newest one that leaves out no member
// which says itself, with a majority, that it is one. That may be the word of one node: to keep a
// cluster file up to date, set [Config].File instead of storing the result.
//
// Where all lists are older than the client's own, nothing changes and the error is [ErrOlder]. On a
// socket nothing is pinned and nothing changes.
func (c *Client) Refresh(ctx context.Context) (api.Cluster, error) { return c.refresh(ctx, false) }

// refresh is Refresh. An automatic one keeps the addresses that the user chose.
func (c *Client) refresh(ctx context.Context, automatic bool) (api.Cluster, error) {
	c.loadNewerFile()
	known, addresses := c.Pins(), c.Addresses()
	p, err := c.poll(ctx, known, addresses)
	if all := mergeAddresses(addresses, known.all()); err == nil && automatic && len(all) > len(addresses) && !p.decided() && !p.unchanged() {
		p, err = c.poll(ctx, known, all)
	}
	if err != nil {
		return api.Cluster{}, err
	}
	list, confirmed := p.confirmed()
	if !confirmed {
		if list, err = p.newest(); err != nil {
			return api.Cluster{}, err
		}
	} else if automatic {
		list = p.keepTunnelAddresses(list)
	}
	if c.socket != "" {
		return list, nil
	}
	if err := c.applyPoll(p, list, confirmed, automatic); err != nil {
		return list, err
	}
	if err := c.saveFile(confirmed); err != nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.members.Warning = fmt.Errorf("%w: %s; once the members in it are replaced, a program that starts with it finds no node: "+
			"make its folder writable, with free space, or put a current cluster file there", clusterfile.ErrNotSaved, api.Plain(err.Error()))
	}
	return list, nil
}

// applyPoll changes the client's members after a poll whose result is list.
func (c *Client) applyPoll(p *poll, list api.Cluster, confirmed, automatic bool) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if list.OlderThan(c.members.Cluster) { // another call was faster and got a newer list
		return ErrOlder
	}
	list.Members = slices.Clone(list.Members)
	next := Pins{Cluster: list}
	if !confirmed {
		next = c.members
		for _, r := range p.replies {
			next = next.withUnconfirmed(r.list.Members)
		}
		next.Warning = stillPinnedWarning(next, list)
	}
	if slices.ContainsFunc(c.members.all(), func(m api.Endpoint) bool { _, stays := findByKey(next.all(), m.Fingerprint); return !stays }) {
		defer c.closeIdle() // a pin is checked only when a connection is made
	}
	c.fixedAddresses = c.fixedAddresses && automatic
	previous := slices.Concat(c.addresses[c.current:], c.addresses[:c.current])
	c.setMembers(next)
	if automatic && !c.fixedAddresses { // the program may have put its nearest node first
		kept := slices.DeleteFunc(previous, func(address string) bool { return !slices.Contains(c.addresses, address) })
		c.addresses, c.current = mergeAddresses(kept, next.all()), 0
	}
	return nil
}

// stillPinnedWarning returns a warning that names the keys which stay pinned although a list lacks them, or nil.
func stillPinnedWarning(p Pins, list api.Cluster) error {
	var names []string
	for _, m := range p.all() {
		if _, listed := findByKey(list.Members, m.Fingerprint); !listed {
			names = append(names, strings.TrimSpace(fmt.Sprintf("%s %.12s", m.Name, m.Fingerprint)))
		}
	}
	if len(names) == 0 {
		return nil
	}
	return fmt.Errorf("too few known members confirm that these keys are gone, so they stay trusted: %s; if they are gone, run nodectl cluster refresh",
		strings.Join(names, ", "))
}
