// Package marker writes and reads the texts that have a meaning in the reason or purpose of a ceremony.
// Released programs depend on them, so they never change. A new permission is a field of fsm.CeremonyRequest, unless it overrides
// a guard that applies at every command version, as [NotLost] does.
package marker

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"
)

const (
	outage          = "[outage accepted]"
	requesterPrefix = "asked for by "
)

var planStep = regexp.MustCompile(`^\[plan ([0-9a-f]{32}) step ([1-9][0-9]{0,8})\](?: |$)`)

// WithStep returns the reason for a step of a plan. id is the plan's ID in hexadecimal, and steps count from 1.
func WithStep(id string, step int, reason string) string {
	return strings.TrimSpace(fmt.Sprintf("[plan %.32s step %d] %s", id, step, reason))
}

// ParseStep returns the first 32 digits of the plan's ID and the step, if a reason begins exactly as [WithStep] writes it.
func ParseStep(reason string) (id string, step int, ok bool) {
	match := planStep.FindStringSubmatch(reason)
	if match == nil {
		return "", 0, false
	}
	step, _ = strconv.Atoi(match[2]) // nine digits fit
	return match[1], step, true
}

// HasStep reports whether a reason names a step of any plan.
func HasStep(reason string) bool { return planStep.MatchString(reason) }

// WithOutage returns a reason that accepts an outage.
func WithOutage(reason string) string { return strings.TrimSpace(outage + " " + reason) }

// HasOutage reports whether a reason accepts an outage. People type this marker too, so anything may follow it.
func HasOutage(reason string) bool { return strings.HasPrefix(reason, outage) }

// NotLost returns the text with which a reason declares that a device is falsely recorded as lost.
func NotLost(serial string) string { return "[device " + serial + " is not lost]" }

var notLost = regexp.MustCompile(`\[device ([^\]]+) is not lost\]`)

// NotLostSerials returns the serial of each [NotLost] in a reason. The marker may appear anywhere, so that it can be
// combined with the markers that begin a reason.
func NotLostSerials(reason string) (serials []string) {
	for _, match := range notLost.FindAllStringSubmatch(reason, -1) {
		serials = append(serials, match[1])
	}
	return serials
}

// RequestedBy returns the purpose that names a requester.
func RequestedBy(name string) string { return requesterPrefix + name }

// Remark returns what a node appends to a purpose to tell the approvers something.
func Remark(text string) string { return " (" + text + ")" }

// ParseRequester returns the name in a purpose without its [Remark], or "". Audit records are replicated and have this
// name, so the result must stay the same for every input.
func ParseRequester(purpose string) string {
	rest, ok := strings.CutPrefix(purpose, requesterPrefix)
	if !ok {
		return ""
	}
	name, _, _ := strings.Cut(rest, " (")
	return name
}
