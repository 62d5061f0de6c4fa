package cli

import (
	"cmp"
	"regexp"
	"strings"

	"github.com/keycustodian/keycustodian/node/api"
)

// Some texts cannot change, because they are stored, signed or parsed by scripts. This file has the clearer wording
// that a terminal and the console display instead. It must never be applied to a user's text, such as a reason or a
// name, because an approver must see exactly what is signed.

// displayLabels maps row labels to their displayed form.
var displayLabels = map[string]string{
	"+ comes":               "+ added",
	"- goes":                "- removed",
	"KCV must be":           "expected KCV",
	"asked for by":          "requested by",
	"blobs":                 "wrap formats",
	"blobs to prove":        "keys to test",
	"cannot go on":          "cannot resume",
	"checked here":          "verified locally",
	"comes back":            "restorable",
	"dealt by":              "distributed by",
	"elsewhere":             "unsupported",
	"ends":                  "expires",
	"final":                 "irreversible",
	"it takes":              "shares needed",
	"not proven":            "not verified",
	"origin from then on":   "new origin",
	"pauses":                "interruption",
	"pinned at":             "confirmed by",
	"policy from then on":   "new policy",
	"sharing":               "sharing ID",
	"until now":             "currently",
	"what is dealt":         "source",
	"what leaves":           "what is exported",
	"who has the DKEK then": "DKEK access",
}

// displayTexts lists phrases and their displayed form, in the order of replacement. Each phrase is written as in the
// code that produces it. A formatting verb matches one word, which the replacement can refer to as $1, $2 and so on.
var displayTexts = []struct{ fixed, shown string }{
	// Keys and approval rules.
	{", can live on ", ", compatible with the devices of "},
	{"imported: made elsewhere, where backups of it may be", "imported (copies may exist outside the cluster)"},
	{"older than the DKEK", "older than the DKEK (a former DKEK can unwrap it from old backups)"},
	{", not known by whom", ", requester unknown"},
	{"(not the one who asks)", "(excluding the requester)"},

	// Weaknesses of devices and seal secrets.
	{"one disk is the DKEK: the seal secret lies beside the device file",
		"the seal secret is stored next to the device file, so stealing that disk reveals the DKEK"},
	{"the device is gone with this process: it is in memory only", "the device is in memory, and is lost on exit"},
	{"the PIN alone takes every key out of this card", "anyone with this card and its PIN can extract every key"},
	{"not tried whether the PIN alone takes keys out of this card", "key extraction with only the PIN was not tested"},
	{"it lies in the data folder: one copy of that folder is ", "stored in the data directory, so any copy reveals "},
	{"it lies on the disk that holds the data: one disk is ", "stored on the data disk, so stealing the disk reveals "},
	{"one disk is ", "stealing the data disk reveals "},
	{"how it is encrypted cannot be seen: ", "no permission to check its encryption; run "},
	{"a firmware or dbx update locks it out", "cannot be decrypted after a firmware or dbx update"},
	{"no copy of it was ever checked", "no backup copy has been verified"},
	{"put together by the ", "reconstructed by the "},

	// Details of ceremonies.
	{"holds in slot %d an object that is nowhere else", "has the only copy of the object in slot $1"},
	{"what nodectl device aside", "the objects that nodectl device quarantine"},
	{"so no share is asked for", "so no shares were requested"},
	{"the shares of before stay until a drill at each has proven the new ones",
		"the previous shares remain in use until a drill on each of these nodes verifies the new ones"},
	{"no key comes back under these shares", "no key could be restored with these shares"},
	{"a recovery began a new incarnation", "cancelled by a recovery of the cluster"},
	{"a holder of the shares that it was to prove was removed: reshare",
		"a holder of the new shares was removed before they were verified; run nodectl dkek reshare"},
	{"it takes shares of epoch %d, and those of epoch %d came into force: open it again",
		"the shares that it needs (epoch $1) were replaced (epoch $2); run the command again"},

	// Health of shares.
	{"the share is of another sharing", "the share belongs to a different set of DKEK shares"},
	{"put each share back to its holder", "return each share file to its owner"},
	{"it matches its dealers' commitments", "it matches the verification data in the file"},

	// Intentions of plans. The hash serves only to match a repeated command with its plan.
	{"change the cluster (options %.8x)", "change the cluster"},
	{"replace node %s (options %.4x)", "replace node $1"},
	{"replace the stolen node %s (options %.4x)", "replace the stolen node $1"},
	{"apply %.16x", "apply a file"},
}

var (
	verbPatterns = strings.NewReplacer("%s", `(\S+)`, "%d", `(\d+)`,
		`%\.4x`, `[0-9a-f]{8}`, `%\.8x`, `[0-9a-f]{16}`, `%\.16x`, `[0-9a-f]{32}`)
	// quotedOrPlain matches a quoted string, which may be truncated, or the text between two such strings.
	quotedOrPlain = regexp.MustCompile(`"(\\.|[^"\\])*"?|[^"]+`)
	// ceremonyFailure matches the errors that contain a ceremony's detail and no reason that a user wrote.
	ceremonyFailure = regexp.MustCompile(
		`^(ceremony \w+ ended: (failed|void): |the new DKEK shares |(node \S+: )?(the )?device )`)
)

// Label returns both forms of a row label, and preserves its indent.
func Label(label string) Cell {
	name := strings.TrimLeft(label, " ")
	return Cell{Pipe: label, Terminal: strings.TrimSuffix(label, name) + cmp.Or(displayLabels[name], name)}
}

// Reword returns both forms of a text that keycustodian generated. Quoted strings, such as the label of an object
// in a device, are left unchanged.
func Reword(text string) Cell {
	return Cell{Pipe: text, Terminal: quotedOrPlain.ReplaceAllStringFunc(text, func(part string) string {
		for _, t := range displayTexts {
			if start, _, _ := strings.Cut(t.fixed, "%"); part[0] != '"' && strings.Contains(part, start) {
				pattern := regexp.MustCompile(verbPatterns.Replace(regexp.QuoteMeta(t.fixed)))
				part = pattern.ReplaceAllString(part, t.shown)
			}
		}
		return part
	})}
}

// RewordWarning is like [Reword] for a warning about a weakness. Other warnings may contain a user's text.
func RewordWarning(topic api.Topic, text string) Cell {
	if topic == api.TopicWeakness {
		return Reword(text)
	}
	return Cell{Pipe: text, Terminal: text}
}

// RewordDetail is like [Reword] for the detail of a ceremony. That of a denied ceremony is a user's reason.
func RewordDetail(outcome, detail string) Cell {
	if outcome == "failed" || outcome == "void" || outcome == "unproven" {
		return Reword(detail)
	}
	return Cell{Pipe: detail, Terminal: detail}
}
