package client

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// This file maintains the list of members that a client trusts. A refresh polls the nodes for their lists. Since one
// node may be malicious, a list replaces the client's own only if enough known members return it. Such a list is
// called confirmed; see [Client.Refresh]. If the user chose the client's addresses (Client.givenAddresses), only an
// explicit refresh replaces them.

const (
	// maxUnconfirmed limits how many unconfirmed members a client stores, since a single node can invent them.
	maxUnconfirmed = 64
	// maxEndpointBytes limits the combined length of a member's ID, name and address.
	maxEndpointBytes = 512
)

// ErrOlder means that the nodes that responded have an older list of members than the client.
var ErrOlder = errors.New("client: the nodes that responded have an older member list than this client")

// Pins lists the members whose server keys a client trusts.
type Pins struct {
	// Cluster is the most recent confirmed list (see [Client.Refresh]). Initially it comes from the [Config].
	Cluster api.Cluster
	// Unconfirmed lists the members that too few others have reported, newest first. The client sends requests
	// to them, but does not count their lists as confirmation, because a malicious node may have invented them.
	Unconfirmed []api.Endpoint
	// Warning, if not nil, describes a problem with the last refresh: either the cluster file could not be
	// written, or a member is still trusted because too few others have confirmed its removal.
	Warning error
}

// Pins returns the members whose server keys the client currently trusts.
func (c *Client) Pins() Pins {
	c.mu.Lock()
	defer c.mu.Unlock()
	p := c.members
	p.Cluster.Members, p.Unconfirmed = slices.Clone(p.Cluster.Members), slices.Clone(p.Unconfirmed)
	return p
}

// Confirmed returns the members of Cluster that are not in Unconfirmed. Only these can confirm a new list.
func (p Pins) Confirmed() []api.Endpoint {
	return slices.DeleteFunc(slices.Clone(p.Cluster.Members),
		func(m api.Endpoint) bool { return slices.Contains(p.Unconfirmed, m) })
}

// all returns the members in the order in which to try them. Unconfirmed members come first, because their presence
// suggests that most of the others did not respond.
func (p Pins) all() []api.Endpoint { return slices.Concat(p.Unconfirmed, p.Cluster.Members) }

// withUnconfirmed returns p with the new, usable entries of members prepended to Unconfirmed, up to maxUnconfirmed.
func (p Pins) withUnconfirmed(members []api.Endpoint) Pins {
	for _, m := range slices.Backward(members) {
		known := slices.ContainsFunc(p.all(),
			func(o api.Endpoint) bool { return o.Fingerprint == m.Fingerprint && o.Address == m.Address })
		if !known && isUsable(m) && len(p.Unconfirmed) < maxUnconfirmed {
			p.Unconfirmed = append([]api.Endpoint{m}, p.Unconfirmed...)
		}
	}
	return p
}

// isUsable reports whether m is small enough to store, and has a network address that [New] would accept.
func isUsable(m api.Endpoint) bool {
	_, _, err := net.SplitHostPort(m.Address)
	return err == nil && !strings.HasPrefix(strings.TrimSpace(m.Address), "unix:") &&
		len(m.ID)+len(m.Name)+len(m.Address) <= maxEndpointBytes
}

// findByKey returns the first member whose key has the given fingerprint.
func findByKey(members []api.Endpoint, fingerprint string) (api.Endpoint, bool) {
	for _, m := range members {
		if strings.EqualFold(m.Fingerprint, fingerprint) {
			return m, true
		}
	}
	return api.Endpoint{}, false
}

func containsKey(members []api.Endpoint, fingerprint string) bool {
	_, found := findByKey(members, fingerprint)
	return found
}

// mergeAddresses returns a copy of addresses, followed by those of the members' addresses that it did not contain.
func mergeAddresses(addresses []string, members []api.Endpoint) []string {
	addresses = slices.Clone(addresses)
	for _, m := range members {
		if m.Address != "" && !slices.Contains(addresses, m.Address) {
			addresses = append(addresses, m.Address)
		}
	}
	return addresses
}

// setMembersLocked replaces the trusted keys and, unless they are fixed, the addresses. The caller must hold c.mu.
func (c *Client) setMembersLocked(p Pins) {
	c.members, c.trustedKeys = p, map[Fingerprint]bool{}
	for _, m := range p.all() {
		if f, err := ParseFingerprint(m.Fingerprint); err == nil {
			c.trustedKeys[f] = true
		}
	}
	addresses := mergeAddresses(c.givenAddresses, p.all())
	if !c.fixedAddresses && len(addresses) > 0 && !slices.Equal(addresses, c.addresses) {
		c.addresses, c.preferred = addresses, 0
	}
}

// Refresh fetches the list of members from the client's addresses, and from then on uses the members' addresses.
// A client whose [Config] comes from a cluster file normally refreshes automatically; see [Config].Incarnation.
//
// A list replaces the client's own only if it is confirmed: of the members in [Pins.Confirmed], at least two must
// return it, and more than half of those that respond. If the client knows only one member, that one is enough.
// Without a confirmed list, new members are only added to [Pins].Unconfirmed, so a single node cannot make the
// client drop the others.
//
// Refresh returns the confirmed list or, if there is none, the newest undisputed list. A list is disputed if it omits
// a confirmed member that claims to have a quorum and to be a member still. An undisputed list may come from a single
// node, so do not store the result. To keep a cluster file up to date, set [Config].File instead.
//
// If all lists are older than the client's own, Refresh changes nothing and returns [ErrOlder]. A client on a Unix
// socket pins no keys, so Refresh only returns the list.
func (c *Client) Refresh(ctx context.Context) (api.Cluster, error) {
	if c.inProcess != nil { // it has no list of members
		return c.ClusterShow(ctx)
	}
	if clusterfile.IsImplicitRefresh(ctx) {
		return c.refresh(ctx, implicitRefresh)
	}
	return c.refresh(ctx, explicitRefresh)
}

// refreshKind specifies who started a refresh, and thus what happens to the addresses that the user chose.
type refreshKind int

const (
	explicitRefresh  refreshKind = iota // the user: the members' addresses replace them
	implicitRefresh                     // a command, as part of other work: the members' addresses are added
	automaticRefresh                    // the client, in the background: they are unchanged if they are fixed
)

// refresh implements Refresh. An automatic refresh preserves the addresses that the user chose, but also polls the
// other known members if the responses from those addresses are inconclusive.
func (c *Client) refresh(ctx context.Context, kind refreshKind) (api.Cluster, error) {
	c.loadNewerFile()
	known, addresses := c.Pins(), c.Addresses()
	p, err := c.pollMembers(ctx, known, addresses)
	if err != nil {
		return api.Cluster{}, err
	}
	allAddresses := mergeAddresses(addresses, known.all())
	canPollMore := kind == automaticRefresh && len(allAddresses) > len(addresses)
	// The poll is conclusive if most confirmed members returned the same list, or if all replies match the known one.
	if canPollMore && !p.hasMajority() && !p.unchanged() {
		if p, err = c.pollMembers(ctx, known, allAddresses); err != nil {
			return api.Cluster{}, err
		}
	}

	list, confirmed := p.confirmedList()
	if !confirmed {
		if list, err = p.newestUndisputed(); err != nil {
			return api.Cluster{}, err
		}
	}
	if kind != explicitRefresh {
		probeCtx, cancel := context.WithTimeout(ctx, 2*c.probeDelay) // a malicious node may list any number of moves
		defer cancel()
		c.keepEditedAddresses(probeCtx, p, list)
		if !confirmed { // applyPoll takes unconfirmed addresses from all replies
			for _, r := range p.replies {
				c.keepEditedAddresses(probeCtx, p, r.list)
			}
		}
	}
	if c.socket != "" {
		return list, nil
	}
	if err := c.applyPoll(p, list, confirmed, kind); err != nil {
		return list, err
	}
	if err := c.saveFile(confirmed); err != nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.members.Warning = fmt.Errorf(
			"%w: %s; once the listed members are replaced, programs that start with this file cannot connect: "+
				"ensure that its directory is writable and has free space, or install a current cluster file",
			clusterfile.ErrNotSaved, api.Plain(hints.Explain(err)))
	}
	return list, nil
}

// applyPoll updates the client's members after a poll that resulted in list. A confirmed list replaces the members.
// Otherwise, the new members from all replies are added as unconfirmed.
func (c *Client) applyPoll(p *poll, list api.Cluster, confirmed bool, kind refreshKind) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if list.OlderThan(c.members.Cluster) { // a concurrent refresh has installed a newer list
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
	isDropped := func(m api.Endpoint) bool { return !containsKey(next.all(), m.Fingerprint) }
	if slices.ContainsFunc(c.members.all(), isDropped) {
		defer c.closeIdle() // pins are checked only when a connection is opened
	}

	c.fixedAddresses = c.fixedAddresses && kind == automaticRefresh
	if kind == explicitRefresh {
		c.givenAddresses = nil
	}

	previous := slices.Concat(c.addresses[c.preferred:], c.addresses[:c.preferred]) // in the order of preference
	c.setMembersLocked(next)
	if kind != explicitRefresh && !c.fixedAddresses { // preserve the order: the nearest node may be first
		kept := slices.DeleteFunc(previous, func(address string) bool { return !slices.Contains(c.addresses, address) })
		c.addresses, c.preferred = mergeAddresses(kept, next.all()), 0
	}
	return nil
}

// stillPinnedWarning returns a warning that names the keys of p that are missing from list, or nil if there are none.
func stillPinnedWarning(p Pins, list api.Cluster) error {
	var names []string
	for _, m := range p.all() {
		if !containsKey(list.Members, m.Fingerprint) {
			names = append(names, strings.TrimSpace(fmt.Sprintf("%s %.12s", m.Name, m.Fingerprint)))
		}
	}
	if len(names) == 0 {
		return nil
	}
	return fmt.Errorf("still trusting these node keys, because too few known members confirm their removal: %s; "+
		"if they were removed, %s", strings.Join(names, ", "), hints.For(cause.ClusterFileOutdated))
}
