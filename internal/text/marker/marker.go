// Package marker formats and parses markers: fixed phrases, such as "[outage accepted]", that programs
// recognise in the free-text reason or purpose of a ceremony.
//
// Stored ceremony requests and plans contain these phrases, so they are part of those formats. A reason's markers
// count only in a request from before command version 15.
//
// Add a new permission as a field of fsm.CeremonyRequest.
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

// WithStep prefixes reason with a marker that identifies a step of a plan. id is the plan's ID in
// hexadecimal, of which the first 32 digits are used. Steps are numbered from 1.
func WithStep(id string, step int, reason string) string {
	return strings.TrimSpace(fmt.Sprintf("[plan %.32s step %d] %s", id, step, reason))
}

// ParseStep returns the first 32 digits of the plan's ID and the step number. ok is false unless reason
// starts with a marker exactly as [WithStep] formats it.
func ParseStep(reason string) (id string, step int, ok bool) {
	match := planStep.FindStringSubmatch(reason)
	if match == nil {
		return "", 0, false
	}
	step, _ = strconv.Atoi(match[2]) // cannot fail: the pattern allows at most nine digits
	return match[1], step, true
}

// HasStep reports whether reason starts with the marker of a step of any plan.
func HasStep(reason string) bool { return planStep.MatchString(reason) }

// HasOutage reports whether reason starts with the marker by which the operators accept an outage. It need not
// be followed by a space.
func HasOutage(reason string) bool { return strings.HasPrefix(reason, outage) }

var notLost = regexp.MustCompile(`\[device ([^\]]+) is not lost\]`)

// NotLostSerials returns the serial of each device that a marker declares to be wrongly recorded as lost. Such a
// marker may appear anywhere in reason.
func NotLostSerials(reason string) (serials []string) {
	for _, match := range notLost.FindAllStringSubmatch(reason, -1) {
		serials = append(serials, match[1])
	}
	return serials
}

// RequestedBy returns a purpose that identifies name as the requester of the ceremony.
func RequestedBy(name string) string { return requesterPrefix + name }

// Remark formats a note for the approvers, which a node appends to a purpose.
func Remark(text string) string { return " (" + text + ")" }

// ParseRequester returns the name in a purpose that [RequestedBy] created, without any [Remark], or "" for
// other purposes. The name is stored in replicated audit records, so the result for a given input must
// not change between releases.
func ParseRequester(purpose string) string {
	rest, ok := strings.CutPrefix(purpose, requesterPrefix)
	if !ok {
		return ""
	}
	name, _, _ := strings.Cut(rest, " (")
	return name
}
