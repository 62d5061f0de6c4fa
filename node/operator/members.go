package operator

import (
	"context"
	"fmt"
	"reflect"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// AcceptMembers records that the caller has checked the members with these keys. A cluster file takes new members as a
// node lists them, so get each fingerprint from the member's own machine.
func (op *Operator) AcceptMembers(ctx context.Context, fingerprints ...string) error {
	if op.trust.File == nil {
		return invalid("there is no cluster file")
	}
	for _, key := range fingerprints {
		if slices.Contains(op.trust.File.Fingerprints(), key) {
			continue
		}
		if err := op.trust.Refresh(ctx); err != nil {
			return err
		}
		if !slices.Contains(op.trust.File.Fingerprints(), key) {
			return fmt.Errorf("no member has the key %.64q", key)
		}
	}
	return op.trust.Accept(op.newMembersWith(fingerprints))
}

// RefreshMembers updates the pinned members, and returns those that it has dropped. Unlike all other methods, it
// believes the nodes that answer, even a single one, about which members are gone. Call it only after a removal
// that you know of, and check the result: a node that can hide members can have all shares dealt to itself.
func (op *Operator) RefreshMembers(ctx context.Context) (dropped []api.Endpoint, err error) {
	before, follows := op.trust.Members(), op.trust.Follows
	op.trust.Trusting = true
	defer func() { op.trust.Trusting, op.trust.Follows = false, follows }()
	err = op.trust.Refresh(ctx)
	return clusterfile.Without(before, op.trust.Members()), err
}

// member finds a pinned member.
func (op *Operator) member(name string) (api.Endpoint, error) {
	return trust.FindMember(op.trust.Members(), name)
}

// members finds distinct pinned members, and returns their IDs too.
func (op *Operator) members(names []string) (members []api.Endpoint, ids []string, err error) {
	for _, name := range names {
		m, err := op.member(name)
		if err != nil {
			return nil, nil, err
		}
		if slices.Contains(members, m) {
			return nil, nil, invalid("%s is named twice", m.Name)
		}
		members, ids = append(members, m), append(ids, m.ID)
	}
	return members, ids, nil
}

// memberOf returns the pinned member with this ID and key. If there is none, the result has no name and no address.
func (op *Operator) memberOf(h dkek.Holder) api.Endpoint {
	if m, err := op.member(h.Node.String()); err == nil && m.ID == h.Node.String() && op.trust.CheckHolder(h) == nil {
		return m
	}
	return api.Endpoint{ID: h.Node.String(), Fingerprint: h.Fingerprint.String()}
}

// nodeName returns a node's name in the cluster file, else its ID.
func (op *Operator) nodeName(id dkek.NodeID) string { return describe.NodeName(op.trust.Members(), id) }

// learnMembers refreshes the cluster file if it lacks a node that a ceremony names, so that the node
// is shown by its name. After a failure it is shown as unknown, and verifyOpen reports the cause.
func (op *Operator) learnMembers(ctx context.Context, o *fsm.Open, recipients []*fsm.RecipientStatement) {
	nodes := append(holdersOf(o), o.Opener)
	for _, r := range recipients {
		nodes = append(nodes, r.Node)
	}
	for _, node := range nodes {
		if op.trust.CheckHolder(node) != nil {
			op.trust.Refresh(ctx)
			return
		}
	}
}

// newMembersIn returns the members that a ceremony names, and that the operator has not accepted.
// The node that only opened it does not count: it gets nothing.
func (op *Operator) newMembersIn(o *fsm.Open) []api.Endpoint {
	named := *o
	named.Opener.Fingerprint = [32]byte{}
	recipients, _ := trust.RecipientsOf(o) // the callers have checked them
	keys := fingerprintsIn(reflect.ValueOf([]any{named, recipients}))
	return op.newMembersWith(keys)
}

func (op *Operator) newMembersWith(keys []string) []api.Endpoint {
	return slices.DeleteFunc(op.trust.NewMembers(), func(m api.Endpoint) bool {
		return !slices.Contains(keys, m.Fingerprint)
	})
}

// confirmNewMembers asks before a ceremony is approved that names members which were not accepted.
func (op *Operator) confirmNewMembers(ctx context.Context, o *fsm.Open) error {
	members := op.newMembersIn(o)
	if len(members) == 0 {
		return nil
	}
	text := "the ceremony names members that you have not accepted: " + describe.Names(members)
	if err := op.confirm(ctx, TopicNewMembers, text); err != nil {
		return hints.With("get their fingerprints from their own machines, call AcceptMembers, and repeat", err)
	}
	return nil
}

// unknownOf returns the fingerprints that are neither a pinned operator's nor an accepted member's. A
// cluster file takes new members as a node lists them, so it is not enough that the file has one.
func unknownOf(keys []string, file *client.ClusterFile, unaccepted []api.Endpoint) []string {
	if file == nil {
		return keys
	}
	return slices.DeleteFunc(slices.Clone(keys), func(key string) bool {
		hasKey := func(o api.OperatorKey) bool { return fsm.FingerprintOf(o.Public).String() == key }
		if file.Operators != nil && slices.ContainsFunc(file.Operators.Operators, hasKey) {
			return true
		}
		isNew := slices.ContainsFunc(unaccepted, func(m api.Endpoint) bool { return m.Fingerprint == key })
		return slices.Contains(file.Fingerprints(), key) && !isNew
	})
}

// fingerprintsIn finds fingerprints by their type, so that none is missed in any kind of ceremony.
func fingerprintsIn(v reflect.Value) (found []string) {
	if !v.IsValid() || !v.CanInterface() {
		return nil
	}
	switch it := v.Interface().(type) {
	case []byte:
		return nil
	case fsm.Operator:
		return []string{it.Fingerprint().String()}
	case dkek.Fingerprint:
		if it == (dkek.Fingerprint{}) {
			return nil
		}
		return []string{it.String()}
	}
	switch v.Kind() {
	case reflect.Pointer, reflect.Interface:
		return fingerprintsIn(v.Elem())
	case reflect.Slice:
		for i := range v.Len() {
			found = append(found, fingerprintsIn(v.Index(i))...)
		}
	case reflect.Struct:
		for i := range v.NumField() {
			found = append(found, fingerprintsIn(v.Field(i))...)
		}
	}
	return found
}
