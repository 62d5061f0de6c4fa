package httpapi

import (
	"cmp"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/device"
)

// examplesNamed is how many keys a warning names.
const examplesNamed = 5

// examples counts keys, and names the first few.
type examples struct {
	count int
	names []string
}

func (e *examples) add(name func() string) {
	if e.count++; len(e.names) < examplesNamed {
		e.names = append(e.names, name())
	}
}

func (e examples) String() string {
	if e.count > len(e.names) {
		return strings.Join(e.names, ", ") + " and others, see nodectl key list"
	}
	return strings.Join(e.names, ", ")
}

// weakNames names some of the weak versions, of which there are count.
func weakNames(view *fsm.View, count int) examples {
	weak := examples{count: count}
	for v := range view.WeakVersions() {
		if weak.names = append(weak.names, nameOfVersion(view, v)); len(weak.names) == examplesNamed {
			break
		}
	}
	slices.Sort(weak.names)
	return weak
}

// countKeys does not go through the keys: there may be a million.
func (s *Server) countKeys(view *fsm.View) api.KeyCounts {
	counts := api.KeyCounts{Keys: view.Count(fsm.TableKeys), Older: view.RekeyCounts().Older}
	cluster, ok := view.Cluster()
	if !ok {
		return counts
	}
	full, refused := s.devicesSay(view)
	for class, count := range view.Census() {
		if class.State < fsm.Destroyed {
			counts.Versions += count
		}
		if class.State == fsm.Pending {
			counts.Pending += count
			if _, still := view.Operator(class.Deleter); !still && class.Deleter != (dkek.Fingerprint{}) {
				counts.PendingByFormer += count
			}
		}
		if !class.State.Live() {
			continue
		}
		held, loadable := copiesOf(slices.Collect(class.Holders()), full, func(d *fsm.Device) bool {
			return d.CanHold(class.Type, class.BlobKind) && class.Under(d.KCV)
		})
		switch wanted := cmp.Or(class.Copies, cluster.Policy.CopiesOrDefault()); {
		case held >= wanted:
		case held+loadable >= wanted:
			counts.OnDemand += count
		default:
			counts.Short += count
		}
		if device.CountEligibleDevices(view, class.Type, class.BlobKind) <= 1 {
			counts.OneHome += count
		}
	}
	for ref, by := range refused {
		version, ok := view.Version(ref.Key, ref.N)
		key, hasKey := view.KeyByID(ref.Key)
		if !ok || !hasKey || !version.State.Live() {
			continue
		}
		if homes := device.CountEligibleDevices(view, key.Type, version.Material.BlobKind); homes > 1 && homes-len(by) <= 1 {
			counts.OneHome++
		}
		if isShortByRefusals(view, key, version, full, by) {
			counts.OnDemand--
			counts.Short++
		}
	}
	for range view.WeakVersions() {
		counts.Weak++
	}
	return counts
}

// devicesSay returns the members whose devices are full and work, and those whose devices have refused each version.
func (s *Server) devicesSay(view *fsm.View) (full []*fsm.Member, refused map[fsm.VersionRef][]dkek.NodeID) {
	refused = make(map[fsm.VersionRef][]dkek.NodeID)
	for m := range view.Members() {
		said := s.node.MemberStatus(m.ID)
		for _, ref := range said.RefusedVersions {
			if !slices.Contains(refused[ref], m.ID) {
				refused[ref] = append(refused[ref], m.ID)
			}
		}
		if said.RestoreProgress != nil && said.RestoreProgress.Full && said.State == api.StateOpen && s.node.IsReachable(m.ID) {
			full = append(full, m)
		}
	}
	return full, refused
}

// isShortByRefusals reports whether a version would be loaded on demand by enough devices, if none had refused it.
func isShortByRefusals(view *fsm.View, key *fsm.Key, version *fsm.Version, full []*fsm.Member, refusing []dkek.NodeID) bool {
	holders, wanted := view.Coverage(version.Key, version.N), device.RequiredCopies(view, key)
	loads := func(d *fsm.Device) bool { return d.CanLoad(key.Type, version) }
	held, all := copiesOf(holders, full, loads)
	willing := slices.DeleteFunc(slices.Clone(full), func(m *fsm.Member) bool { return slices.Contains(refusing, m.ID) })
	_, loadable := copiesOf(holders, willing, loads)
	return held+all >= wanted && held+loadable < wanted
}

// copiesOf counts the devices that hold a version, and those of the full ones that would load it for a use.
func copiesOf(holders []dkek.NodeID, full []*fsm.Member, loads func(*fsm.Device) bool) (held, loadable int) {
	for _, m := range full {
		if loads(m.Device) && !slices.Contains(holders, m.ID) {
			loadable++
		}
	}
	return len(holders), loadable
}
