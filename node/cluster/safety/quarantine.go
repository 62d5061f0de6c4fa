package safety

import (
	"cmp"
	"slices"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// maxLabels is the maximum number of quarantined keys that a message or an [api.QuarantinedKeys] names.
const maxLabels = 10

// Quarantine lists the key versions in one device that a node created, but that are missing from the replicated state,
// for example after a restore. Members exchange these lists, so that a removal can be checked for taking away the last
// copy of such a key. An operator can rescue a key by adopting it, which imports it from the device into the cluster.
type Quarantine struct {
	Keys []QuarantinedKey `cbor:"1,keyasint,omitempty"`
	// Truncated reports that the device has more such keys than are listed. They are assumed to have no other copy.
	Truncated bool `cbor:"2,keyasint,omitempty"`
}

// QuarantinedKey is one key version in a [Quarantine].
type QuarantinedKey struct {
	Request fsm.RequestID `cbor:"1,keyasint"` // the request that created the version; the same in every copy
	Label   string        `cbor:"2,keyasint"` // NAME@VERSION; a long name is truncated at the front
	// Public is the fingerprint of the public key. It is zero if the device shows none, as for a symmetric key.
	Public dkek.Fingerprint `cbor:"3,keyasint,omitzero"`
}

// AdoptedIn reports whether view contains the key under the name and version in its label. An adoption has a new
// request ID, so the copies in other devices remain in quarantine although they are no longer needed.
//
// Asymmetric keys are compared by their public keys. A symmetric version has none, so it is assumed to be k if it
// was itself adopted and k has no public key either.
func (k QuarantinedKey) AdoptedIn(view *fsm.View) bool {
	name, number, _ := strings.Cut(k.Label, "@")
	n, err := strconv.ParseUint(number, 10, 64)
	key, ok := view.Key(name)
	if err != nil || !ok || len(k.Label) >= hsm.MaxLabel { // a label of the maximum length may be truncated
		return false
	}
	version, ok := view.Version(key.ID, n)
	switch {
	case !ok:
		return false
	case key.Type.Symmetric(): // only a device could compare the two keys
		return version.Adopted && k.Public == dkek.Fingerprint{}
	}
	return k.Public == fsm.FingerprintOf(version.Material.Public)
}

// A heldKey is a quarantined key version together with the members that hold a copy of it.
type heldKey struct {
	QuarantinedKey
	holders []string // node IDs
}

// mayHavePublic reports whether k may be the key with the given fingerprint. A zero fingerprint is unknown, and
// matches any other.
func (k *heldKey) mayHavePublic(public dkek.Fingerprint) bool {
	var unknown dkek.Fingerprint
	return k.Public == public || k.Public == unknown || public == unknown
}

// heldKeys returns each quarantined key version once, with the members that report a copy of it.
//
// Two objects are copies if the same request created them and their public keys do not differ. The request alone is
// not enough, because a repeated request may have created several keys. Symmetric keys have no public key, so those
// from one request always count as copies.
func (f Facts) heldKeys() (keys []*heldKey) {
	byRequest := map[fsm.RequestID][]*heldKey{}
	for _, d := range f.Devices {
		for _, key := range d.Quarantine.Keys {
			candidates := byRequest[key.Request]
			var held *heldKey
			if i := slices.IndexFunc(candidates, func(k *heldKey) bool { return k.mayHavePublic(key.Public) }); i >= 0 {
				held = candidates[i]
			} else {
				held = &heldKey{QuarantinedKey: key}
				byRequest[key.Request] = append(candidates, held)
				keys = append(keys, held)
			}
			held.Public = cmp.Or(held.Public, key.Public)
			held.holders = distinct(append(held.holders, d.Node.String()))
		}
	}
	return keys
}

// Quarantined groups the quarantined key versions by the members that hold them.
func (f Facts) Quarantined() (groups []api.QuarantinedKeys) {
	findOrAddGroup := func(nodes []string) *api.QuarantinedKeys {
		i := slices.IndexFunc(groups, func(g api.QuarantinedKeys) bool { return slices.Equal(g.Nodes, nodes) })
		if i < 0 {
			i = len(groups)
			groups = append(groups, api.QuarantinedKeys{Nodes: nodes})
		}
		return &groups[i]
	}
	for _, d := range f.Devices {
		if d.Quarantine.Truncated {
			// The unlisted keys are assumed to exist only in this device.
			findOrAddGroup([]string{d.Node.String()}).More = true
		}
	}
	keys := f.heldKeys()
	slices.SortStableFunc(keys, func(a, b *heldKey) int { return cmp.Compare(a.Label, b.Label) })
	for _, key := range keys {
		if g := findOrAddGroup(key.holders); len(g.Labels) < maxLabels {
			g.Labels = append(g.Labels, api.OneLine(key.Label))
		} else {
			g.More = true
		}
	}
	return groups
}

// DescribeLastCopies describes the quarantined keys whose last copy may be lost with the members that the steps remove.
// It returns "" if there are none.
func (p *Projection) DescribeLastCopies() string {
	var leaving, working []string
	for _, d := range p.before.Devices {
		if p.member(d.Node).ID == "" { // no longer a member after the steps
			leaving = append(leaving, d.Node)
		} else if !d.Silent && (d.State == string(hsm.Ready) || d.State == api.DeviceFormer) {
			// As in Device.isWorking: the member responds, and its device has the current or the former DKEK.
			working = append(working, d.Node)
		}
	}
	return describeLastCopies(p.before.Quarantine, leaving, working)
}

// describeLastCopies describes the keys that a leaving member holds and no working member does. A copy in a device
// that is not working does not count, because it cannot be adopted and may no longer exist.
func describeLastCopies(groups []api.QuarantinedKeys, leaving, working []string) string {
	heldBy := func(g api.QuarantinedKeys, members []string) bool {
		return slices.ContainsFunc(g.Nodes, func(id string) bool { return slices.Contains(members, id) })
	}
	var lost []api.QuarantinedKeys
	for _, g := range groups {
		if heldBy(g, leaving) && !heldBy(g, working) {
			lost = append(lost, g)
		}
	}
	if lost == nil {
		return ""
	}
	return "the last copy of quarantined keys (" + listLabels(lost) + ")"
}

// quarantineCaveat names the keys that exist only in quarantine, and the members that hold them.
func quarantineCaveat(st *api.Status) string {
	var names []string
	for _, g := range st.Quarantine {
		for _, id := range g.Nodes {
			names = append(names, deviceOf(st, id).Name)
		}
	}
	if names == nil {
		return ""
	}
	return "some keys exist only in quarantine at " + list(distinct(names)) + " (" + listLabels(st.Quarantine) + ")"
}

func listLabels(groups []api.QuarantinedKeys) string {
	var labels []string
	more := false
	for _, g := range groups {
		labels, more = append(labels, g.Labels...), more || g.More
	}
	slices.Sort(labels)
	if more || len(labels) > maxLabels {
		labels = append(labels[:min(len(labels), maxLabels)], "...")
	}
	return strings.Join(labels, ", ")
}
