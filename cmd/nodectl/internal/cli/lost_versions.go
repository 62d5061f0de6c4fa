package cli

import (
	"context"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// A QuarantinedCopy is a device's copy of a key version that a restore or recovery dropped from the cluster.
type QuarantinedCopy struct {
	Node string // the member's name
	Slot uint32
}

// QuarantinedVersions holds such copies by their labels.
type QuarantinedVersions map[string][]QuarantinedCopy

// Copies returns the copies of version, which has the form NAME@NUMBER.
func (q QuarantinedVersions) Copies(version string) []QuarantinedCopy {
	return q[version[max(0, len(version)-hsm.MaxLabel):]] // a label has room only for the end of a long name
}

// ListQuarantinedVersions queries the devices that st reports as holding quarantined versions. It warns of each one
// that does not respond.
func (s *Session) ListQuarantinedVersions(ctx context.Context, st api.Status) QuarantinedVersions {
	holders := map[string]bool{}
	for _, group := range st.Quarantine {
		for _, id := range group.Nodes {
			holders[id] = true
		}
	}
	versions := QuarantinedVersions{}
	for _, m := range st.Members {
		if !holders[m.ID] {
			continue
		}
		device, err := s.DeviceInfo(ctx, api.DeviceQuery{Node: m.ID})
		if err != nil {
			s.App.Infof("warning: cannot list the quarantined objects of %s: %s", m.Name, api.Plain(err.Error()))
		}
		for _, object := range device.Aside {
			if object.Incarnation > 0 { // otherwise another program created it
				versions[object.Label] = append(versions[object.Label], QuarantinedCopy{m.Name, object.Slot})
			}
		}
	}
	return versions
}
