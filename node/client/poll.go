package client

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

// maxFreshAge is the maximum [Answer].StateAge at which a reply counts as up to date. A node that is in contact
// with a quorum reports an age of 0 for a read request.
const maxFreshAge = time.Second

var errDisputed = errors.New("client: the nodes that responded do not recognise each other as members: " +
	"specify only the address of a node that you trust")

// poll collects the member lists that the nodes return, and decides which one to trust. A single node may be malicious
// or partitioned, so the nodes vote.
//
// Only confirmed members have a vote: those that the client was configured with, or that an earlier vote established.
// In this file, "voter" means such a member, and not a Raft voter. A reply is fresh if its node was in contact with a
// quorum within maxFreshAge, and stale otherwise.
type poll struct {
	known   Pins    // the client's members when the poll started
	replies []reply // none is older than the known list
}

// reply is one node's member list, with its origin.
type reply struct {
	list      api.Cluster
	address   string
	serverKey string        // the fingerprint of the key that the node presented
	voter     string        // the node's fingerprint among the confirmed members, or empty
	age       time.Duration // the Answer.StateAge of the response
}

func (r reply) isFresh() bool { return 0 <= r.age && r.age <= maxFreshAge }

// pollMembers requests the member list from all addresses in parallel, and stops early once a majority agrees. After
// the first fresh reply, the other nodes have two seconds (twice c.probeDelay) to respond.
//
// If the client's key is in ssh-agent, each new connection may prompt the user. The nodes are then queried one at a
// time, and the poll also ends as soon as [Client.canStopPrompting] allows it.
func (c *Client) pollMembers(ctx context.Context, known Pins, addresses []string) (*poll, error) {
	call, err := newCall(ctx, c.routes[api.ClusterShow], nil)
	if err != nil {
		return nil, err
	}
	pollCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	p := &poll{known: known}
	// A round sends the call to the addresses, and its next method returns the result of one attempt at a time.
	r := c.newRound(call, addresses, nil, firstRound)
	r.parallel = c.links == nil // c.links, a pool of shared connections, exists only for a key in ssh-agent
	r.identify = func(ctx context.Context, address string, shown Fingerprint) string {
		return c.voterOf(ctx, known.Confirmed(), address, shown)
	}

	var invalidListErr, rejectionErr error
	addressErrs := make([]error, len(addresses))
	for attempt, ok := r.next(pollCtx); ok; attempt, ok = r.next(pollCtx) {
		received := reply{address: addresses[attempt.index], serverKey: attempt.serverKey.String(),
			voter: attempt.voter, age: attempt.answer.StateAge}
		err := attempt.err
		if err == nil {
			err = call.parse(attempt.body, &received.list)
		}
		if errors.As(err, new(*SSHAgentError)) { // connecting to the next node would prompt the user again
			rejectionErr = err
			break
		}
		if err != nil {
			addressErrs[attempt.index] = withAddress(received.address, err)
			var apiErr *api.Error
			if errors.As(err, &apiErr) && (rejectionErr == nil || !isRetryable(apiErr.Code)) {
				rejectionErr = apiErr // a permanent rejection replaces any earlier one
			}
			continue
		}
		if err := c.checkList(received.list, known.Cluster); err != nil {
			invalidListErr = err
			continue
		}

		p.replies = append(p.replies, received)
		if p.hasMajority() || (!r.parallel && c.canStopPrompting(p, received)) {
			break
		}
		if r.parallel && received.isFresh() {
			// The timer starts now, and only Stop is deferred.
			defer time.AfterFunc(2*c.probeDelay, cancel).Stop()
		}
	}

	switch {
	case ctx.Err() != nil:
		return nil, fmt.Errorf("client: %s: %w", call.route.Name, ctx.Err())
	case len(p.replies) == 0:
		return nil, cmp.Or(invalidListErr, rejectionErr, error(&UnreachableError{Tries: addressErrs}))
	}
	return p, nil
}

// canStopPrompting reports whether a poll with a key in ssh-agent has nothing to confirm after the latest reply. An
// operator verifies the keys of new members personally, so for an operator only a removal needs confirmation.
func (c *Client) canStopPrompting(p *poll, latest reply) bool {
	// Of the clients with a cluster file, only an operator's does not save every refresh to that file.
	isOperator := c.file != "" && !c.writesFile
	isRemoved := func(m api.Endpoint) bool { return !containsKey(latest.list.Members, m.Fingerprint) }
	noneRemoved := latest.isFresh() && !slices.ContainsFunc(p.known.all(), isRemoved)
	return p.unchanged() || (isOperator && noneRemoved)
}

// checkList returns an error if list is not a valid replacement for the known list.
func (c *Client) checkList(list, known api.Cluster) error {
	switch {
	case c.cluster != "" && list.ID != c.cluster:
		return fmt.Errorf("client: the response is from cluster %.40s, not %s: "+
			"check that the addresses and the cluster file belong to the same cluster", list.ID, c.cluster)
	case list.OlderThan(known):
		return ErrOlder
	case len(list.Members) == 0 && c.socket == "":
		return errors.New("client: invalid response: the node returned an empty member list: try another node")
	}
	_, err := parsePins((&ClusterFile{Cluster: list}).Fingerprints())
	return err
}

// voterOf returns the fingerprint of the voter that owns the presented key, either directly or through a chain of
// signed key rotations, or "" if it finds none. A node thus has one vote, however many addresses and keys it has.
// shown is the fingerprint of that key. If it is not a voter's, voterOf requests the rotations from address.
func (c *Client) voterOf(ctx context.Context, voters []api.Endpoint, address string, shown Fingerprint) string {
	if m, ok := findByKey(voters, shown.String()); ok || len(voters) == 0 {
		return m.Fingerprint
	}
	var rotations api.Successions
	cluster, _ := hex.DecodeString(c.cluster) // without the ID, no signature is valid
	_, body, err := c.tryAddress(ctx, address, &call{route: c.routes[api.ClusterSuccessions]}, nil,
		requestHooks{probeLate: func() {}, probes: &probeStatus{}})
	if err != nil || parseResponse(body, &rotations) != nil {
		return ""
	}
	for _, m := range voters {
		from, err := ParseFingerprint(m.Fingerprint)
		if err == nil && hasRotationChain(map[Fingerprint]bool{from: true}, cluster, rotations.Steps, shown) {
			return m.Fingerprint
		}
	}
	return ""
}

// votes returns the first matching reply from each confirmed member.
func (p *poll) votes(matches func(reply) bool) []reply {
	var votes []reply
	for _, r := range p.replies {
		if r.voter != "" && matches(r) &&
			!slices.ContainsFunc(votes, func(o reply) bool { return o.voter == r.voter }) {
			votes = append(votes, r)
		}
	}
	return votes
}

// sameMembers reports whether two lists are equal apart from their addresses, since a node may not know the address
// of a member that is down.
func sameMembers(a, b api.Cluster) bool {
	return a.ID == b.ID && a.Name == b.Name && a.Version() == b.Version() &&
		slices.EqualFunc(a.Members, b.Members, func(m, o api.Endpoint) bool {
			m.Address = o.Address
			return m == o
		})
}

// hasMajority reports whether a majority of the confirmed members have sent fresh replies with identical lists.
func (p *poll) hasMajority() bool {
	return slices.ContainsFunc(p.replies, func(r reply) bool {
		same := p.votes(func(o reply) bool {
			// slices.Equal also compares the addresses, which sameMembers ignores.
			return o.isFresh() && sameMembers(o.list, r.list) && slices.Equal(o.list.Members, r.list.Members)
		})
		return 2*len(same) > len(p.known.Confirmed())
	})
}

// unchanged reports whether every reply is fresh and matches the known members, so that there is nothing to confirm.
func (p *poll) unchanged() bool {
	known := p.known.all()
	isNew := func(m api.Endpoint) bool {
		knownMember, found := findByKey(known, m.Fingerprint)
		return !found || (knownMember.Address != "" && knownMember.Address != m.Address)
	}
	return !slices.ContainsFunc(p.replies, func(r reply) bool {
		// An Incarnation of 0 means that the client does not know the version of its own list.
		newer := p.known.Cluster.Incarnation != 0 && p.known.Cluster.OlderThan(r.list)
		membersDiffer := len(r.list.Members) != len(known) || slices.ContainsFunc(r.list.Members, isNew)
		return !r.isFresh() || newer || membersDiffer
	})
}

// confirmedList returns the list that has enough votes, if there is one; see [Client.Refresh]. A stale reply does not
// count if another reply has a newer list, because the cluster may have continued without the stale member.
func (p *poll) confirmedList() (api.Cluster, bool) {
	current := func(r reply) bool {
		return r.isFresh() || !slices.ContainsFunc(p.replies, func(o reply) bool { return r.list.OlderThan(o.list) })
	}
	// A list needs a majority of the votes cast, and at least two unless the client knows only one voter.
	needed := max(min(2, len(p.known.Confirmed())), len(p.votes(current))/2+1)
	for _, r := range p.replies {
		votes := p.votes(func(o reply) bool { return current(o) && sameMembers(o.list, r.list) })
		if len(votes) < needed {
			continue
		}
		list := r.list
		list.Members = slices.Clone(list.Members)
		for i := range list.Members {
			list.Members[i].Address = p.addressOf(votes, i)
		}
		return list, true
	}
	return api.Cluster{}, false
}

// addressOf chooses the address of member i from replies that list the same members. It prefers the address that the
// member itself reports, and then the one with the most votes. The address that the client already knows has half
// a vote, which breaks ties.
func (p *poll) addressOf(votes []reply, i int) string {
	const halfVote, fullVote = 1, 2
	known, _ := findByKey(p.known.Cluster.Members, votes[0].list.Members[i].Fingerprint)
	best, weights := votes[0].list.Members[i].Address, map[string]int{known.Address: halfVote}
	for _, r := range votes {
		m := r.list.Members[i]
		if !isUsable(m) {
			continue
		}
		weights[m.Address] += fullVote
		if r.serverKey == m.Fingerprint {
			return m.Address
		}
		if weights[m.Address] > weights[best] {
			best = m.Address
		}
	}
	return best
}

// newestUndisputed returns the newest undisputed list. It is the fallback when no list has enough votes.
//
// A list is disputed if it omits a voter whose own reply contradicts that removal: the voter claims to be in contact
// with a quorum (its age is 0), and still lists itself as a member.
func (p *poll) newestUndisputed() (api.Cluster, error) {
	undisputed := slices.DeleteFunc(slices.Clone(p.replies), func(r reply) bool {
		return slices.ContainsFunc(p.replies, func(other reply) bool {
			isActiveVoter := other.voter != "" && other.age == 0 && containsKey(other.list.Members, other.serverKey)
			return isActiveVoter && !containsKey(r.list.Members, other.serverKey)
		})
	})
	if len(undisputed) == 0 {
		return api.Cluster{}, errDisputed
	}
	best := undisputed[0].list
	for _, r := range undisputed {
		if best.OlderThan(r.list) {
			best = r.list
		}
	}
	return best, nil
}

// keepEditedAddresses restores the known addresses in list that the user may have chosen, such as those of tunnels. It
// restores all of them if a member responded at a known address that the cluster does not advertise, and otherwise
// those of the members that have not moved. It modifies list.Members in place.
func (c *Client) keepEditedAddresses(ctx context.Context, p *poll, list api.Cluster) {
	known, advertised := mergeAddresses(nil, p.known.Cluster.Members), mergeAddresses(nil, list.Members)
	viaTunnel := func(r reply) bool {
		isMember := containsKey(list.Members, r.serverKey)
		return isMember && slices.Contains(known, r.address) && !slices.Contains(advertised, r.address)
	}
	usesTunnels := slices.ContainsFunc(p.replies, viaTunnel)
	// An edited address looks like the previous address of a member that has moved. The poll does not distinguish them
	// if it ended early, used other addresses, or could not reach that member.
	hasMoved := func(from, to string) bool {
		if from == "" || slices.Contains(advertised, from) {
			return true
		}
		return !c.responds(ctx, from) && c.responds(ctx, to)
	}
	for i, m := range list.Members {
		for _, old := range p.known.Cluster.Members {
			sameID := old.ID != "" && old.ID == m.ID
			rotatedKey := slices.ContainsFunc(p.replies,
				func(r reply) bool { return r.voter == old.Fingerprint && r.serverKey == m.Fingerprint })
			sameMember := old.Fingerprint == m.Fingerprint || sameID || rotatedKey
			if sameMember && (usesTunnels || !hasMoved(old.Address, m.Address)) {
				list.Members[i].Address = old.Address
			}
		}
	}
}
