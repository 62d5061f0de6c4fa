package local

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// This file contains helpers for looking up members in a view of the replicated state, and for
// presenting values to users.

// SortedMembers returns the members sorted by name. ([fsm.View.Members] yields them sorted by ID.)
func SortedMembers(view *fsm.View) []*fsm.Member {
	return slices.SortedFunc(view.Members(), func(x, y *fsm.Member) int { return strings.Compare(x.Name, y.Name) })
}

// MemberName returns the name of a node for use in messages. It appends " (removed)" to the name of
// a removed member, and falls back to the ID for an unknown node.
func MemberName(view *fsm.View, id dkek.NodeID) string {
	if m, ok := view.Member(id); ok {
		return m.Name
	}
	if removed, ok := view.Removed(id); ok {
		return removed.Name + " (removed)"
	}
	return id.String()
}

// AllHoldersAreMembers reports whether each of the holders is currently a member of the cluster.
func AllHoldersAreMembers(view *fsm.View, holders []dkek.Holder) bool {
	for _, holder := range holders {
		if _, ok := view.Member(holder.Node); !ok {
			return false
		}
	}
	return true
}

// FromLogTime converts a log time, which is in Unix milliseconds, to a UTC time. A log time of 0
// means "not set", and yields the zero Time.
func FromLogTime(milliseconds int64) time.Time {
	if milliseconds == 0 {
		return time.Time{}
	}
	return time.UnixMilli(milliseconds).UTC()
}

// FindMemberExact returns the member with the given full name or full hexadecimal ID. If there is
// none, it returns an [api.Error] with [api.CodeNotFound].
//
// It is meant for changes that cannot be undone, and therefore does not match prefixes. For example, a command
// that has removed node-1 must fail when it is repeated, and not remove node-10.
func FindMemberExact(view *fsm.View, nameOrID string) (*fsm.Member, error) {
	// IDs take precedence, because a member's name could be the same text as another member's ID.
	var id dkek.NodeID
	if DecodeID(id[:], nameOrID) {
		if m, ok := view.Member(id); ok {
			return m, nil
		}
	}
	if m, ok := MemberByName(view, nameOrID); ok {
		return m, nil
	}
	return nil, &api.Error{
		Code:    api.CodeNotFound,
		Message: "no member is called " + QuoteInput(nameOrID),
		Hint:    "specify the member's full name or ID, because this change cannot be undone",
	}
}

// QuoteInput truncates user input to 80 characters and quotes it, for use in a message.
func QuoteInput(text string) string { return fmt.Sprintf("%.80q", text) }

// SealWeaknessSeparator separates the items in [fsm.Member.SealKept], which lists the reasons why a
// member's seal secret (the secret that encrypts its files) is weakly protected.
const SealWeaknessSeparator = "; "

// MemberByName returns the member with the given name, or false if there is none.
func MemberByName(view *fsm.View, name string) (*fsm.Member, bool) {
	for m := range view.Members() {
		if m.Name == name {
			return m, true
		}
	}
	return nil, false
}
