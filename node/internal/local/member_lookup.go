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

// SortedMembers returns the members sorted by name; the state sorts them by ID.
func SortedMembers(view *fsm.View) []*fsm.Member {
	return slices.SortedFunc(view.Members(), func(x, y *fsm.Member) int { return strings.Compare(x.Name, y.Name) })
}

// MemberName returns a node's name for messages. A removed member is marked as such, and an unknown node has its ID.
func MemberName(view *fsm.View, id dkek.NodeID) string {
	if m, ok := view.Member(id); ok {
		return m.Name
	}
	if gone, ok := view.Removed(id); ok {
		return gone.Name + " (removed)"
	}
	return id.String()
}

// AllHoldersAreMembers reports whether every holder is a member.
func AllHoldersAreMembers(view *fsm.View, holders []dkek.Holder) bool {
	return !slices.ContainsFunc(holders, func(h dkek.Holder) bool { _, ok := view.Member(h.Node); return !ok })
}

// FromLogTime converts a time of the log for the API; 0 is no time.
func FromLogTime(milliseconds int64) time.Time {
	if milliseconds == 0 {
		return time.Time{}
	}
	return time.UnixMilli(milliseconds).UTC()
}

// FindMemberExact finds a member for a change that cannot be undone. It takes only a whole name
// or a whole ID: a command repeated for node-1, which was removed, must not find node-10.
func FindMemberExact(view *fsm.View, text string) (*fsm.Member, error) {
	var id dkek.NodeID
	if DecodeID(id[:], text) { // before names: a name may look like another member's ID
		if m, ok := view.Member(id); ok {
			return m, nil
		}
	}
	for m := range view.Members() {
		if m.Name == text {
			return m, nil
		}
	}
	return nil, &api.Error{Code: api.CodeNotFound, Message: "no member is called " + QuoteInput(text), Hint: "give the whole name or ID: this cannot be undone"}
}

// QuoteInput quotes what a user gave, shortened for a message.
func QuoteInput(text string) string { return fmt.Sprintf("%.80q", text) }

// SealWeaknessSeparator separates the weaknesses in [fsm.Member.SealKept].
const SealWeaknessSeparator = "; "

// MemberByName returns the member with this name, or false if there is none.
func MemberByName(view *fsm.View, name string) (*fsm.Member, bool) {
	for m := range view.Members() {
		if m.Name == name {
			return m, true
		}
	}
	return nil, false
}
