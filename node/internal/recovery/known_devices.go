package recovery

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// knownDevicesFile has an [fsm.KnownDevices]. It is neither sealed nor signed: what it adds to a state only causes warnings.
const knownDevicesFile = "known-devices"

// readKnownDevices reads knownDevicesFile. It returns no devices if the file is missing, and also with an error.
func readKnownDevices(n *local.Node) (*fsm.KnownDevices, error) {
	content, err := n.Files().Read(knownDevicesFile)
	if errors.Is(err, fs.ErrNotExist) {
		return &fsm.KnownDevices{}, nil
	}
	var known *fsm.KnownDevices
	if err == nil {
		known, err = fsm.ParseKnownDevices(content)
	}
	if err != nil {
		return &fsm.KnownDevices{}, fmt.Errorf("the file %q cannot be read: %w", knownDevicesFile, err)
	}
	return known, nil
}

// trackDevices keeps knownDevicesFile up to date until the node ends.
func trackDevices(n *local.Node, m *local.Membership) {
	written, err := readKnownDevices(n)
	if err != nil {
		n.Logger().Warn("the list of devices that a restore needs is written anew", "reason", err)
	}
	failing := false
	n.StartChangeLoop(m.State.Watch(fsm.TableFormerDevices, fsm.TableMembers), recordRetryInterval, func(context.Context) {
		next := written.UpdatedFrom(n.View())
		if slices.Equal(next.Devices, written.Devices) {
			return
		}
		content, err := next.Encode()
		if err == nil {
			err = n.Files().Write(knownDevicesFile, content)
		}
		if err == nil {
			written = next
		} else if !failing {
			n.Logger().Error("the list of devices that a restore needs cannot be written", "reason", err)
		}
		failing = err != nil
	})
}

// missingDevices returns the devices that this node knows and that a state lacks, or a note that it cannot tell.
func missingDevices(n *local.Node, view *fsm.View, s *fsm.RecoverStatement) (missing []fsm.FormerDevice, notes []string) {
	known, err := readKnownDevices(n)
	if err != nil {
		notes = []string{fmt.Sprintf("WARNING: this node cannot tell which devices have left or were stolen since: %v", err)}
	}
	return known.MissingAfterRestore(view, s.Lost), notes
}

func describeDevice(d fsm.FormerDevice) string {
	name := "device " + cmp.Or(d.Serial, hints.Unlisted)
	if d.Lost != "" {
		return fmt.Sprintf("%s was recorded as lost with the DKEK %v (%s)", name, d.KCV, d.Lost)
	}
	return fmt.Sprintf("%s has got the DKEK %v", name, d.KCV)
}

// planMissingDevices lets a statement restore the backup together with the devices that it lacks. It returns Plan.Devices, and notes.
func planMissingDevices(n *local.Node, b *fsm.Backup, s *fsm.RecoverStatement) (encoded []byte, notes []string, err error) {
	missing, notes := missingDevices(n, b.Machine.State(), s)
	if len(missing) == 0 {
		return nil, notes, nil
	}
	if b, err = b.WithDevices(missing, s); err != nil {
		return nil, nil, fmt.Errorf("%w: make the plan at another member, or move the file %q away", err, knownDevicesFile)
	}
	s.State = b.Machine.Digest()
	for _, d := range missing {
		notes = append(notes, describeDevice(d)+", which the backup does not know: the restored cluster lists it")
	}
	notes = append(notes, "release 0.3.0 and earlier ones refuse a plan with such devices: carry it out with this build")
	encoded, err = (&fsm.KnownDevices{Devices: missing}).Encode()
	return encoded, notes, err
}

// applyDevices returns a backup with the plan's devices. The statement has the digest of that state.
func (p *Plan) applyDevices(b *fsm.Backup, s *fsm.RecoverStatement) (*fsm.Backup, error) {
	if len(p.Devices) == 0 {
		return b, nil
	}
	known, err := fsm.ParseKnownDevices(p.Devices)
	if err != nil {
		return nil, err
	}
	return b.WithDevices(known.Devices, s)
}

// forgottenDeviceWarnings warns of the devices that this node knows, and that the cluster forgets if it goes on with a state.
func forgottenDeviceWarnings(n *local.Node, view *fsm.View, s *fsm.RecoverStatement) []string {
	missing, notes := missingDevices(n, view, s)
	for _, d := range missing {
		if slices.ContainsFunc(slices.Collect(view.FormerDevices()), func(row *fsm.FormerDevice) bool {
			return row.Serial == d.Serial && row.Index == s.Index && (row.Lost != "" || d.Lost == "")
		}) {
			continue // the plan has added it
		}
		notes = append(notes, fmt.Sprintf("WARNING: %s, and the cluster forgets that with this plan. If somebody else may have it, record that afterwards: "+
			"nodectl device retire %s --lost --kcv %v --reason TEXT", describeDevice(d), cmp.Or(d.Serial, hints.Unlisted), d.KCV))
	}
	return notes
}

// undoneRevocationsNote says what else a restore takes back of the steps after a theft.
const undoneRevocationsNote = "clients have the rights of that time unless this plan keeps a later change, " +
	"and keys that were disabled, deleted or rotated since are in use again: repeat those changes, above all after a theft"
