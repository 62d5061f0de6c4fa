// Package wire provides helpers that inspect, compare and format the values in API responses. It sends no requests and
// verifies no signatures, so its results are only as trustworthy as the node that supplied the values.
package wire

import (
	"fmt"
	"reflect"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/apiform"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// IsMember reports whether st lists a member with the given node ID.
func IsMember(st api.Status, id string) bool {
	return slices.ContainsFunc(st.Members, func(m api.Member) bool { return m.ID == id })
}

// MemberDevice returns the device of the member with the given node ID, or the zero value if there is none.
func MemberDevice(st api.Status, id string) api.Device {
	return FindFirst(st.Devices, func(d api.Device) bool { return d.Node == id })
}

// LastFormerDevice returns a member's most recent former device, or the zero value. A former device is one that left
// the cluster while it held the DKEK (device key encryption key). member is a node ID or a name.
func LastFormerDevice(st api.Status, member string) (last api.FormerDevice) {
	for _, d := range st.DKEK.FormerDevices {
		if (d.Node == member || d.Name == member) && d.Index > last.Index {
			last = d
		}
	}
	return last
}

// IsProvisioned reports whether a member's device is ready and holds the current DKEK.
func IsProvisioned(st api.Status, id string) bool {
	d := MemberDevice(st, id)
	return d.KCV == st.DKEK.KCV && d.State == string(hsm.Ready)
}

// IsRekeyStepDone reports whether st shows a rekey that replaces the DKEK with the key check value formerKCV, and that
// has progressed beyond step.
func IsRekeyStepDone(st api.Status, formerKCV, step string) bool {
	order := []string{api.RekeyDeal, api.RekeyRewrap, api.RekeyRefill, api.RekeyDrop, api.RekeyRetire, api.RekeyDone}
	rekey := st.DKEK.Rekey
	return rekey != nil && rekey.FormerKCV == formerKCV && slices.Index(order, rekey.Step) > slices.Index(order, step)
}

// HasEnded reports whether a ceremony has completed or failed.
func HasEnded(c api.Ceremony) bool {
	return c.State == api.CeremonyDone || c.State == api.CeremonyFailed
}

// IsApprovedBy reports whether a ceremony lists an approval by the operator key with the given fingerprint.
func IsApprovedBy(c api.Ceremony, fingerprint string) bool {
	return slices.ContainsFunc(c.Approvals, func(a api.Approval) bool { return a.Operator == fingerprint })
}

// PlannedHolders returns the share holders in a request's dealing plan, and those of its successor, the reshare that
// may follow a provision. A node may appear twice.
func PlannedHolders(request *fsm.CeremonyRequest) []dkek.Holder {
	var holders []dkek.Holder
	if request.Plan != nil {
		holders = append(holders, request.Plan.Holders...)
	}
	if request.Successor != nil {
		holders = append(holders, request.Successor.Holders...)
	}
	return holders
}

// CollectFingerprints returns the fingerprint of each [fsm.Operator] in v, and each non-zero [dkek.Fingerprint]. It
// follows pointers, interfaces, slices and exported fields, so that it works for every kind of ceremony request.
func CollectFingerprints(v reflect.Value) (found []string) {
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
		return CollectFingerprints(v.Elem())
	case reflect.Slice:
		for i := range v.Len() {
			found = append(found, CollectFingerprints(v.Index(i))...)
		}
	case reflect.Struct:
		for i := range v.NumField() {
			found = append(found, CollectFingerprints(v.Field(i))...)
		}
	}
	return found
}

// VerbSet converts a list of verbs to a bit set, ignoring unknown verbs.
func VerbSet(verbs []api.Verb) (set fsm.Verbs) {
	for _, verb := range verbs {
		one, _ := fsm.ParseVerbs([]string{string(verb)}) // nodes refuse unknown verbs themselves
		set |= one
	}
	return set
}

// VerbList converts a bit set of verbs to a list, in the order of [api.Verbs].
func VerbList(set fsm.Verbs) []api.Verb {
	return slices.DeleteFunc(api.Verbs(), func(verb api.Verb) bool { return VerbSet([]api.Verb{verb})&set == 0 })
}

// ToAPIClient converts a client's permissions to their API representation. It returns nil if r is nil.
func ToAPIClient(r *fsm.ClientPermissions) *api.Client {
	if r == nil {
		return nil
	}
	return new(apiform.Client(&fsm.Client{
		Name: r.Name, Fingerprint: r.Fingerprint, Role: r.Role, Auth: r.Auth, Login: r.Login,
		Prefixes: r.Prefixes, Verbs: r.Verbs, Limits: r.Limits, Ends: r.Ends,
	}))
}

// FormatLimit describes a limit: the keys to which it applies, followed by its rate and permitted hours.
func FormatLimit(l api.Limit) string {
	if terms := FormatLimitTerms(l); terms != "" {
		return l.Keys + ", " + terms
	}
	return l.Keys
}

// FormatLimitTerms is like [FormatLimit], but omits the keys.
func FormatLimitTerms(l api.Limit) string {
	var terms []string
	if l.Count > 0 {
		terms = append(terms, words.Count(int(l.Count), "use")+" in "+describe.Seconds(l.PerSeconds))
	}
	if l.Hours != nil {
		terms = append(terms, l.Hours.String())
	}
	return strings.Join(terms, ", ")
}

// LimitHasEffect reports whether a limit restricts the rate or the hours of key operations.
func LimitHasEffect(l api.Limit) bool { return l.Count != 0 || l.Hours != nil }

// SamePolicy reports whether the requested policy want equals got, which a node has reported. It first normalises want
// to the form that nodes use, in which the optional settings are nil when they are off.
func SamePolicy(want, got api.Policy) bool {
	if !describe.HasDualControl(want) {
		want.DualControl = nil
	}
	if !describe.IsRebuilding(want) {
		want.Rebuilding = nil
	}
	if !describe.RequiresAudit(want) {
		want.RequireAudit = nil
	}
	want.Legacy = append([]string{}, slices.Compact(slices.Sorted(slices.Values(want.Legacy)))...) // sorted, never nil
	return reflect.DeepEqual(got, want)
}

// SameRule reports whether two approval rules have the same requirements, and list the same approvers and clients in
// the same order.
func SameRule(a, b fsm.KeyRule) bool {
	same := func(x, y fsm.Operator) bool { return x.Name == y.Name && x.Fingerprint() == y.Fingerprint() }
	return a.Approvals == b.Approvals && a.ExcludesAsker == b.ExcludesAsker &&
		slices.EqualFunc(a.Approvers, b.Approvers, same) && slices.EqualFunc(a.Clients, b.Clients, same)
}

// FindFirst returns the first element that satisfies match, or the zero value.
func FindFirst[T any](list []T, match func(T) bool) (zero T) {
	if i := slices.IndexFunc(list, match); i >= 0 {
		return list[i]
	}
	return zero
}

// JoinFunc formats each item with text, and joins the results with semicolons.
func JoinFunc[T any](items []T, text func(T) string) string {
	texts := make([]string, len(items))
	for i, item := range items {
		texts[i] = text(item)
	}
	return strings.Join(texts, "; ")
}

// SameSet reports whether have and want contain the same strings, ignoring order and duplicates.
func SameSet[T ~string](have []string, want []T) bool {
	return !slices.ContainsFunc(have, func(x string) bool { return !slices.Contains(want, T(x)) }) &&
		!slices.ContainsFunc(want, func(x T) bool { return !slices.Contains(have, string(x)) })
}

// JoinTruncated joins up to 50 names with commas, followed by the number of names omitted, if any.
func JoinTruncated(names []string) string {
	const limit = 50
	if len(names) > limit {
		return fmt.Sprintf("%s and %d more", strings.Join(names[:limit], ", "), len(names)-limit)
	}
	return strings.Join(names, ", ")
}
