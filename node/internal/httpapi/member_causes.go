package httpapi

import (
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/phrase"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// At command version 14, a member may reject a report that has a cause. Members therefore omit the cause, and the
// receiver infers it from the text. A member whose state has not reached version 15 yet, such as one that is receiving
// its first snapshot, omits it too. This file is needed only while [fsm.MinLiveVersion] is 14.

// maySendCauses reports whether every member accepts a cause in a report.
func (s *Server) maySendCauses() bool {
	return s.node.View().CommandVersion() >= fsm.MemberReportCausesSince
}

// problemCause returns the cause of the problem in a member's report.
func problemCause(report local.StatusReport) local.ProblemCause {
	switch {
	case report.ProblemCause != "":
		return report.ProblemCause
	case strings.HasPrefix(report.Problem, phrase.NoSpacePrefix),
		strings.HasPrefix(report.Problem, phrase.WriteErrorPrefix):
		return local.ProblemDisk
	case strings.HasPrefix(report.Problem, phrase.ReceivingSnapshotPrefix):
		return local.ProblemSnapshot
	}
	return ""
}

// deviceCause returns the reason why the device in a member's report is unusable, or "" if it has no such cause.
func deviceCause(d api.DeviceDetails) api.Cause {
	switch {
	case d.Cause != "":
		return d.Cause
	case strings.Contains(d.Why, phrase.DeviceStorage):
		return api.CauseDeviceStorage
	case strings.Contains(d.Why, phrase.DeviceInUse):
		return api.CauseDeviceInUse
	}
	return ""
}
