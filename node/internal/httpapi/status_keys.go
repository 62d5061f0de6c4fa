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
	counts := api.KeyCounts{Keys: view.Count(fsm.TableKeys)}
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
		switch held, loadable := copiesOf(class, full); {
		case held >= cmp.Or(class.Copies, cluster.Policy.CopiesOrDefault()):
		case held+loadable >= cmp.Or(class.Copies, cluster.Policy.CopiesOrDefault()):
			counts.OnDemand += count
		default:
			counts.Short += count
		}
		if device.CountHomes(view, class.Type, class.BlobKind) <= 1 {
			counts.OneHome += count
		}
	}
	for ref, refusals := range refused {
		version, ok := view.Version(ref.Key, ref.N)
		if key, hasKey := view.KeyByID(ref.Key); ok && hasKey && version.State.Live() {
			if homes := device.CountHomes(view, key.Type, version.Material.BlobKind); homes > 1 && homes-refusals <= 1 {
				counts.OneHome++
			}
		}
	}
	for range view.WeakVersions() {
		counts.Weak++
	}
	return counts
}

// devicesSay returns the members whose devices are full and work, and counts the devices that have refused each version.
func (s *Server) devicesSay(view *fsm.View) (full []*fsm.Member, refused map[fsm.VersionRef]int) {
	refused = make(map[fsm.VersionRef]int)
	for m := range view.Members() {
		said := s.node.ReportOf(m.ID)
		for _, ref := range said.Refused {
			refused[ref]++
		}
		if said.Restored != nil && said.Restored.Full && said.State == api.StateOpen && s.node.Reachable(m.ID) {
			full = append(full, m)
		}
	}
	return full, refused
}

// copiesOf counts the devices that hold the versions of a class, and those of the full ones that would load them for a use.
func copiesOf(class fsm.VersionClass, full []*fsm.Member) (held, loadable int) {
	holders := slices.Collect(class.Holders())
	for _, m := range full {
		if m.Device.CanHold(class.Type, class.BlobKind) && !slices.Contains(holders, m.ID) {
			loadable++
		}
	}
	return len(holders), loadable
}
