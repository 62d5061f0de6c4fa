package describe

import (
	"cmp"
	"fmt"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// SingleApprovalWarning is the warning for a cluster that has dual control and needs only one approval.
var SingleApprovalWarning = "one operator can still act alone under dual control, " +
	"because only one approval is required: " + hints.For(cause.SingleApproval)

// Policy describes a cluster's policy in one line.
func Policy(p api.Policy) string {
	text := fmt.Sprintf("copies %d, stale for %s, deletion after %s, threshold %s, legacy types %s",
		p.Copies, Seconds(p.StaleForSeconds), Seconds(p.DeleteAfterSeconds), Threshold(p), Legacy(p))
	if HasDualControl(p) {
		text += ", dual control"
	}
	if RequiresAudit(p) {
		text += ", auditing required"
	}
	if IsRebuilding(p) {
		text += ", rebuild unfinished"
	}
	return text
}

// HasDualControl reports whether a policy has dual control turned on.
func HasDualControl(p api.Policy) bool { return p.DualControl != nil && *p.DualControl }

// IsRebuilding reports whether a policy marks the cluster as being rebuilt.
func IsRebuilding(p api.Policy) bool { return p.Rebuilding != nil && *p.Rebuilding }

// EndsRebuild reports whether the policy of a request explicitly marks a rebuild as finished.
func EndsRebuild(p api.Policy) bool { return p.Rebuilding != nil && !*p.Rebuilding }

// RequiresAudit reports whether a policy has required auditing turned on.
func RequiresAudit(p api.Policy) bool { return p.RequireAudit != nil && *p.RequireAudit }

// DisablesRequireAudit reports whether the policy of a request explicitly turns required auditing off.
func DisablesRequireAudit(p api.Policy) bool { return p.RequireAudit != nil && !*p.RequireAudit }

// Seconds formats a number of seconds as a duration.
func Seconds(count int64) string { return words.Duration(time.Duration(count) * time.Second) }

// Threshold formats the share threshold of a policy, in which 0 means a majority.
func Threshold(p api.Policy) string {
	if p.Threshold == 0 {
		return "majority"
	}
	return fmt.Sprint(p.Threshold)
}

// Legacy lists the legacy key types that a policy allows, or returns "none".
func Legacy(p api.Policy) string { return cmp.Or(strings.Join(p.Legacy, ", "), "none") }

// SelfApproval describes whether an approval rule counts the requester's own approval.
func SelfApproval(excludesRequester bool) string {
	if excludesRequester {
		return "an approver's approval of their own request does not count"
	}
	return "an approver may approve their own request"
}
