package enrol

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

// Text returns the report as Markdown: a summary of the device, a table of questions about its behaviour and, for a
// card, a table of the commands sent and their status words (result codes). So that it can be shared, the text
// contains no secret, serial number, certificate holder, label, reader name or path.
func (r *Report) Text() []byte {
	result := "finished"
	if r.Failure != nil {
		result = "failed while " + r.Stage + ": " + redactError(r.Failure.Error())
	}
	text := fmt.Appendf(nil, "# Device report\n\n- Program: %s, %s/%s\n", r.Program, runtime.GOOS, runtime.GOARCH)
	if i := r.Info; i.Kind != "" {
		text = fmt.Appendf(text, "- Device: %s, model %s, firmware %s\n- State before the enrolment: %s\n",
			i.Kind, r.redactModel(i.Model), i.Firmware, i.State)
	}
	text = fmt.Appendf(text, "- Enrolment: %s\n\n| question | answer |\n|---|---|\n", result)
	for _, q := range questions {
		if r.isApplicable(q) {
			text = fmt.Appendf(text, "| %s | %s |\n", q.text, r.answer(q))
		}
	}
	if len(r.commands) > 0 {
		text = append(text,
			"\n| command | status words | most bytes sent | most bytes received |\n|---|---|---|---|\n"...)
	}
	for _, name := range slices.Sorted(maps.Keys(r.commands)) {
		c := r.commands[name]
		text = fmt.Appendf(text, "| %s | %s | %d | %d |\n", name, strings.Join(c.statuses, ", "), c.sent, c.received)
	}
	return text
}

// answer returns the answer to q, or the reason why q was not tested. The answer comes from q.fromReport if that is
// set, and otherwise from the outcomes for each key type. Both sources yield "" if nothing was tested.
func (r *Report) answer(q question) string {
	result, untestedReason := summarise(r.outcomes[q.text]), "no key type suitable for this test was restored"
	if q.fromReport != nil {
		result, untestedReason = q.fromReport(r), "the enrolment did not need or complete this step"
	}
	if r.Failure != nil {
		untestedReason = "the enrolment failed before this test"
	}
	return cmp.Or(result, "not tried: "+cmp.Or(q.skipReason, untestedReason))
}

// summarise lists the key types that failed or were skipped, and then those that passed. It returns "" if there are
// no outcomes.
func summarise(outcomes []outcome) string {
	var parts, passed []string
	var longest time.Duration
	for _, o := range outcomes {
		if o.failure != "" {
			parts = append(parts, fmt.Sprintf("**no** for %s (%s)", o.keyType, o.failure))
		} else if o.skipReason != "" {
			parts = append(parts, fmt.Sprintf("not tried for %s (%s)", o.keyType, o.skipReason))
		} else {
			passed, longest = append(passed, string(o.keyType)), max(longest, o.duration)
		}
	}
	if len(passed) > 0 {
		parts = append(parts, "yes for "+strings.Join(passed, ", "))
	}
	if longest >= time.Millisecond {
		parts = append(parts, fmt.Sprintf("took up to %d ms", longest.Milliseconds()))
	}
	return strings.Join(parts, "; ")
}

// restoreAnswer summarises which key types were restored from their backups.
func (r *Report) restoreAnswer() string {
	outcomes := make([]outcome, len(r.Record.Results))
	for i, result := range r.Record.Results {
		outcomes[i].keyType = result.Type
		if restored := result.Back; !restored {
			outcomes[i].failure = string(result.Step) + ": " + redactError(result.Why)
		}
	}
	return summarise(outcomes)
}

// exportAnswer states whether the user PIN alone can extract keys. It returns "" if that was not tested. The negative
// answer names the method of [TryExport], because the test does not rule out other methods.
func (r *Report) exportAnswer() string {
	return map[Export]string{ExportPossible: "**yes**", ExportRefused: "not by clearing the DKEK"}[r.Record.PINExport]
}

// weaknessAnswer returns the distinct weaknesses, "no" if none was found, or "" if no key was checked.
func (r *Report) weaknessAnswer() string {
	if r.weaknesses == nil {
		return ""
	}
	// r.weaknesses contains "" for each test key without a weakness. That entry sorts first, and leaves a leading
	// separator to trim.
	found := slices.Compact(slices.Sorted(slices.Values(r.weaknesses)))
	return cmp.Or(strings.TrimPrefix(strings.Join(found, "; "), "; "), "no")
}

// statusWordsOf returns an answer function that lists the status words that the named command received.
func statusWordsOf(name string) func(*Report) string {
	return func(r *Report) string { return strings.Join(r.commands[name].statuses, ", ") }
}

// sawStatus returns an answer function that states whether any command received a status word with this prefix.
func sawStatus(prefix string) func(*Report) string {
	return func(r *Report) string {
		for _, c := range r.commands {
			if slices.ContainsFunc(c.statuses, func(s string) bool { return strings.HasPrefix(s, prefix) }) {
				return "yes: see the table of commands"
			}
		}
		return "no"
	}
}

// reportableErrors lists the errors whose messages are safe to include in a report.
// In a PINError, Left: -1 omits the number of remaining tries from the message.
var reportableErrors = []error{
	ErrNoneRestored, errNoAttestation,
	&hsm.PINError{Left: -1}, &hsm.PINError{SO: true, Left: -1}, hsm.ErrPINBlocked, hsm.ErrSOPINBlocked,
	hsm.ErrDefaultPIN, hsm.ErrBadPINFormat, hsm.ErrNotLoggedIn, hsm.ErrNotInitialised, hsm.ErrSharesMissing,
	hsm.ErrNoBackup, hsm.ErrNoKey, hsm.ErrSlotUsed, hsm.ErrFull, hsm.ErrUnsupported, hsm.ErrWrapsNothing,
	hsm.ErrWrongState, hsm.ErrWrongDKEK, hsm.ErrBadBlob, hsm.ErrBadInput, hsm.ErrTooLarge, hsm.ErrDecryption,
	hsm.ErrGone, hsm.ErrInUse, hsm.ErrStorage, keyblob.ErrWrongDKEK, keyblob.ErrDamaged, keyblob.ErrMalformed,
	keyblob.ErrUnsupported, cvc.ErrNotAttested, cvc.ErrSignature, cvc.ErrMalformed, cvc.ErrUnsupported,
	ErrNoFirmware, errKeyMismatch, errNoTag, errMemoryNotReduced, errDamagedBlobAccepted,
	context.Canceled, context.DeadlineExceeded,
}

var (
	// errorCodePattern matches the error codes of cards, PKCS #11 and PC/SC, as the drivers print them, and the names
	// of the protective PKCS #11 attributes that a token may ignore.
	errorCodePattern = regexp.MustCompile(
		`\bstatus [69][0-9A-F]{3}\b|pkcs11: 0x[0-9A-F]{1,8}:( CKR_[A-Z_]+)?|\(801000[0-9A-F]{2}\)` +
			`|\bCKA_(SENSITIVE|PRIVATE|TOKEN|EXTRACTABLE|TRUSTED|WRAP_WITH_TRUSTED|VALUE)\b`)
	// unsafeInModel matches long numbers, paths, and characters that have a meaning in Markdown or a terminal.
	unsafeInModel = regexp.MustCompile(`\S*(\d{5}|/)\S*|[^\w .,()?-]`)
)

// redactError reduces an error message to the reportable errors and up to four error codes that it contains. It uses
// an allowlist because a message can name arbitrary other devices, readers and files.
func redactError(text string) string {
	var kept []string
	for _, cause := range reportableErrors {
		if strings.Contains(text, cause.Error()) {
			kept = append(kept, cause.Error())
		}
	}
	kept = slices.Compact(append(kept, errorCodePattern.FindAllString(text, 4)...))
	return cmp.Or(strings.Join(kept, ", "), "error text omitted for privacy")
}

// redactModel replaces with "?" the parts of a model name that could identify a device or are unsafe to display.
func (r *Report) redactModel(model string) string {
	for _, name := range []string{r.Info.Serial, r.Info.Label} {
		if name != "" {
			model = strings.ReplaceAll(model, name, "?")
		}
	}
	return unsafeInModel.ReplaceAllString(model, "?")
}
