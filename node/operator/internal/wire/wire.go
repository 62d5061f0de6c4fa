// Package wire reads and compares the values that nodes send. It sends no request, and verifies nothing.
package wire

import (
	"fmt"
	"reflect"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/apiform"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

func IsMember(st api.Status, id string) bool {
	return slices.ContainsFunc(st.Members, func(m api.Member) bool { return m.ID == id })
}

// MemberDevice returns the device of a member, or zero.
func MemberDevice(st api.Status, id string) api.Device {
	return FindFirst(st.Devices, func(d api.Device) bool { return d.Node == id })
}

// LastFormerDevice returns the last device that left with the DKEK from the member with this ID or name, or zero.
func LastFormerDevice(st api.Status, member string) (last api.FormerDevice) {
	for _, d := range st.DKEK.FormerDevices {
		if (d.Node == member || d.Name == member) && d.Index > last.Index {
			last = d
		}
	}
	return last
}

// IsProvisioned reports whether the device of a member is ready, with the DKEK in force.
func IsProvisioned(st api.Status, id string) bool {
	d := MemberDevice(st, id)
	return d.KCV == st.DKEK.KCV && d.State == string(hsm.Ready)
}

// IsRekeyStepDone reports whether the replacement of a DKEK has finished a step.
func IsRekeyStepDone(st api.Status, formerKCV, step string) bool {
	order := []string{api.RekeyDeal, api.RekeyRewrap, api.RekeyRefill, api.RekeyDrop, api.RekeyRetire, api.RekeyDone}
	rekey := st.DKEK.Rekey
	return rekey != nil && rekey.FormerKCV == formerKCV && slices.Index(order, rekey.Step) > slices.Index(order, step)
}

func HasEnded(c api.Ceremony) bool {
	return c.State == api.CeremonyDone || c.State == api.CeremonyFailed
}

// IsApprovedBy reports whether a ceremony lists an approval by this key.
func IsApprovedBy(c api.Ceremony, fingerprint string) bool {
	return slices.ContainsFunc(c.Approvals, func(a api.Approval) bool { return a.Operator == fingerprint })
}

// PlannedHolders returns all nodes that would hold a share afterwards.
func PlannedHolders(o *fsm.CeremonyRequest) []dkek.Holder {
	var holders []dkek.Holder
	if o.Plan != nil {
		holders = append(holders, o.Plan.Holders...)
	}
	if o.Successor != nil {
		holders = append(holders, o.Successor.Holders...)
	}
	return holders
}

// CollectFingerprints finds the fingerprints in exported fields and slices by their type, for any kind of ceremony.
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

func VerbSet(verbs []api.Verb) (set fsm.Verbs) {
	for _, verb := range verbs {
		one, _ := fsm.ParseVerbs([]string{string(verb)}) // nodes refuse an unknown one
		set |= one
	}
	return set
}

func VerbList(set fsm.Verbs) []api.Verb {
	return slices.DeleteFunc(api.Verbs(), func(verb api.Verb) bool { return VerbSet([]api.Verb{verb})&set == 0 })
}

func ToAPIClient(r *fsm.ClientPermissions) *api.Client {
	if r == nil {
		return nil
	}
	return new(apiform.Client(&fsm.Client{
		Name: r.Name, Fingerprint: r.Fingerprint, Role: r.Role, Auth: r.Auth, Login: r.Login,
		Prefixes: r.Prefixes, Verbs: r.Verbs, Limits: r.Limits, Ends: r.Ends,
	}))
}

func FormatLimit(l api.Limit) string {
	if terms := FormatLimitTerms(l); terms != "" {
		return l.Keys + ", " + terms
	}
	return l.Keys
}

// FormatLimitTerms describes the count and the hours of a limit, without its keys.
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

// LimitHasEffect reports whether a limit has any effect.
func LimitHasEffect(l api.Limit) bool { return l.Count != 0 || l.Hours != nil }

// SamePolicy compares the policy of a request with one in the form that nodes give.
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

// SameRule reports whether two rules demand the same of the same people.
func SameRule(a, b fsm.KeyRule) bool {
	same := func(x, y fsm.Operator) bool { return x.Name == y.Name && x.Fingerprint() == y.Fingerprint() }
	return a.Approvals == b.Approvals && a.ExcludesAsker == b.ExcludesAsker &&
		slices.EqualFunc(a.Approvers, b.Approvers, same) && slices.EqualFunc(a.Clients, b.Clients, same)
}

// FindFirst returns the first element that fits, or zero.
func FindFirst[T any](list []T, match func(T) bool) (zero T) {
	if i := slices.IndexFunc(list, match); i >= 0 {
		return list[i]
	}
	return zero
}

// JoinFunc joins the texts of some items with semicolons.
func JoinFunc[T any](items []T, text func(T) string) string {
	texts := make([]string, len(items))
	for i, item := range items {
		texts[i] = text(item)
	}
	return strings.Join(texts, "; ")
}

func SameSet[T ~string](have []string, want []T) bool {
	return !slices.ContainsFunc(have, func(x string) bool { return !slices.Contains(want, T(x)) }) &&
		!slices.ContainsFunc(want, func(x T) bool { return !slices.Contains(have, string(x)) })
}

// JoinTruncated lists up to 50 names.
func JoinTruncated(names []string) string {
	const limit = 50
	if len(names) > limit {
		return fmt.Sprintf("%s and %d more", strings.Join(names[:limit], ", "), len(names)-limit)
	}
	return strings.Join(names, ", ")
}
