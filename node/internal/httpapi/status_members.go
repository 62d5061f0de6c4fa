package httpapi

import (
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// memberWarnings adds the warnings about individual members and their devices.
func (s *Server) memberWarnings(w *warnings, view *fsm.View, status api.Status) {
	var unreachable []string
	for _, m := range status.Members {
		if m.ReplacedBy != "" {
			w.addAll(api.TopicReplaced, replacedWarning(m))
		} else if !m.Reachable {
			unreachable = append(unreachable, m.Name)
		}
	}
	w.addIf(api.TopicReach, len(unreachable) > 0, "unreachable members: %s", strings.Join(unreachable, ", "))
	for _, m := range status.Members {
		if m.Removal != nil {
			w.addAll(api.TopicRemoval, removalWarning(m))
		}
	}
	proven, hasDKEK := view.ProvenSharing()
	for _, m := range local.SortedMembers(view) {
		report := s.node.MemberStatus(m.ID)
		w.addIf(api.TopicSealed, report.State == api.StateSealed && s.node.IsReachable(m.ID), "%s is %.300s: %s",
			m.Name, report.Problem, hints.For(cause.MemberSealed))
		writeFailed := problemCause(report) == local.ProblemDisk
		// StateOpen means that the node is operational. Its report can still contain a problem.
		w.addIf(api.TopicDisk, report.State == api.StateOpen && s.node.IsReachable(m.ID) && writeFailed,
			"%s has %.300s", m.Name, report.Problem)
		// The former DKEK is the one that a rekey replaced. A device has it until the rekey provisions that
		// device again, so it does not count as a wrong DKEK.
		hasFormerDKEK := m.Device != nil && view.IsFormer(m.Device.KCV)
		// The check value (KCV) is irrelevant until the cluster has a DKEK: creating one provisions the devices.
		wrongDKEK := m.Device != nil && hasDKEK && m.Device.KCV != proven.KCV && !hasFormerDKEK
		cannotWrap := m.Device != nil && len(m.Device.BlobKinds) == 0 // it supports no format of wrapped keys
		if cannotWrap || wrongDKEK {
			w.addAll(api.TopicDevice, deviceWarning(m.Name, m.Device))
		} else if hasDKEK && s.node.IsReachable(m.ID) {
			w.addIf(api.TopicUnready, report.State == api.StateUnready, "%s is unready: %.300s", m.Name, report.Problem)
			w.addIf(api.TopicUnready, report.State == api.StateOpen && s.node.IsLagging(m.ID),
				"%s has not caught up with the cluster's state", m.Name)
		}
	}
}

// replacedWarning returns the warning for a member that another node has replaced.
func replacedWarning(m api.Member) string {
	text := fmt.Sprintf("%s was replaced by %s: %s", m.Name, m.ReplacedBy, hints.For(cause.MemberReplaced, m.Name))
	if m.Reachable {
		text += ". " + hints.For(cause.ReplacedButRunning, m.Name)
	}
	return text
}

// deviceWarning returns the warning for a device that is not known to hold the DKEK. A locked or unresponsive
// device may still hold it, so the warning does not advise replacing such a device.
func deviceWarning(name string, reported *fsm.Device) string {
	switch state := reported.State; {
	case len(reported.BlobKinds) == 0:
		return fmt.Sprintf("%s: its %s", name, device.CannotWrapMessage())
	case state == device.StateLocked:
		return fmt.Sprintf("%s: its device is locked: %s", name, hints.For(cause.MemberLocked))
	case state == device.StateGone:
		return fmt.Sprintf("%s: its device does not respond: %s", name, hints.For(cause.NodeDeviceFailed, name))
	}
	return fmt.Sprintf("%s: its device (%s) does not hold the DKEK: %s", name, reported.State,
		hints.For(cause.MemberLacksDKEK, name))
}
