package hints_test

import (
	"reflect"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/dev/testpage"
	"github.com/keycustodian/keycustodian/node/api"
)

var exits = [][]string{
	{"exit code", "meaning"},
	{strconv.Itoa(api.ExitDone), "done"},
	{strconv.Itoa(api.ExitFailed), "failed"},
	{strconv.Itoa(api.ExitUsage), "the command line or the configuration is wrong"},
	{strconv.Itoa(api.ExitRetry), "try again later: the node is sealed or has no quorum, or no node answers"},
	{strconv.Itoa(api.ExitFinal), "`nodectl run` only: the node [refuses its data folder](../repair/repair-start.md), and systemd does not restart it"},
	{strconv.Itoa(api.ExitInvalid), "`nodectl key attest` only: the [attestation](../tasks/attestation.md) is invalid"},
	{strconv.Itoa(api.ExitAbsent), "`nodectl key attest` only: the key version has no attestation"},
	{strconv.Itoa(api.ExitDrift), "`nodectl apply` only, with `--diff` or in a rebuild: the cluster [differs from the file](../tasks/apply.md)"},
}

var meanings = map[api.Code]string{
	api.CodeBadRequest:      "the request is malformed, or a value is out of range",
	api.CodeConflict:        "the request is based on a state that has changed",
	api.CodeDecryption:      "the ciphertext does not decrypt",
	api.CodeDevice:          "the device failed or is gone",
	api.CodeExists:          "the name, address or key is taken",
	api.CodeExpired:         "a ceremony, token or order has expired",
	api.CodeForbidden:       "the caller lacks the right",
	api.CodeInternal:        "an unexpected error in the node",
	api.CodeLimited:         "a client's [rate limit or hours](../tasks/clients.md#rate-limits-and-hours) forbid the use now",
	api.CodeNoDKEK:          "the cluster or the device has no DKEK yet",
	api.CodeNoQuorum:        "the node reaches no majority",
	api.CodeNotAllowed:      "the key's usage, the policy or a rule forbids it",
	api.CodeNotFound:        "what the request names does not exist",
	api.CodePINBlocked:      "the device's PIN is blocked",
	api.CodeSealed:          "the node lacks its seal secret or its device's PIN",
	api.CodeStale:           "the node has had no quorum for longer than the policy allows",
	api.CodeTimeout:         "the time is over, and the outcome is unknown",
	api.CodeTooLarge:        "the request or its input is [too large](all-limits.md)",
	api.CodeTooMany:         "a [limit](all-limits.md) is reached",
	api.CodeUnapproved:      "[approvals](../tasks/approvals.md) that the key's rule demands are missing",
	api.CodeUnauthenticated: "the caller presented no key",
	api.CodeUnavailable:     "the node is stopping or overloaded, a required audit sink fails, no node with the key answers, or a rekey is under way",
	api.CodeUnchanged:       "a request with `if_changed` asks for what is already in force",
	api.CodeUnknownKind:     "a node's version does not know the command",
	api.CodeUnsupported:     "the device cannot do this",
	api.CodeWrongPIN:        "the device refused the PIN",
	api.CodeWrongState:      "not possible now, as with a key that is disabled",
}

// fields describes the JSON fields of [api.Error].
var fields = map[string]string{
	"code":                "one of the codes above",
	"message":             "what failed, for people",
	"hint":                "what to do next",
	"node":                "the name of the node that answered",
	"device":              "the kind and serial of the device concerned",
	"leader":              "the API address of the leader, if that must be asked instead",
	"tries_left":          "after a wrong PIN: how many tries are left",
	"retry_after_seconds": "with `limited`: the time before which the request would be refused again",
	"holder":              "the name of the node whose share was bad",
	"cause": "tells apart some errors of one code: `unknown_route`, `unknown_parameter`, `dkek_not_created`, `rebuilding`, " +
		"`fenced`, `sink_missing`, `key_forbids` (for example by its usage or named clients) or `key_unchanged`",
	"no_cluster": "with `wrong_state`: the node is in no cluster yet, so ask another node",
	"pending":    "with `unapproved`: the ID of the `ceremony`, its `approvals` so far, how many are `needed`, and its `seconds_left`",
}

func TestReferenceOfErrors(t *testing.T) {
	testpage.Check(t, "errors.md", "exits", testpage.Table(exits))

	rows := [][]string{{"code", "HTTP status", "exit code", "meaning", "what to do"}}
	for _, code := range slices.Sorted(slices.Values(api.Codes())) {
		if meanings[code] == "" || hints.Default(code) == "" {
			t.Errorf("the code %s needs a meaning in this file, and a hint", code)
		}
		rows = append(rows, []string{
			testpage.Code(string(code)), strconv.Itoa(code.Status()), strconv.Itoa(code.Exit()), meanings[code], testpage.Text(hints.Default(code)),
		})
	}
	testpage.Check(t, "errors.md", "codes", testpage.Table(rows))

	rows = [][]string{{"field", "content"}}
	for _, field := range reflect.VisibleFields(reflect.TypeFor[api.Error]()) {
		name, _, _ := strings.Cut(field.Tag.Get("json"), ",")
		if fields[name] == "" {
			t.Errorf("the field %s of an error needs a description in this file", name)
		}
		rows = append(rows, []string{testpage.Code(name), fields[name]})
	}
	testpage.Check(t, "errors.md", "fields", testpage.Table(rows))
}
