package transit_test

import (
	"cmp"
	"encoding/asn1"
	"encoding/base64"
	"encoding/pem"
	"fmt"
	"maps"
	"math/big"
	"regexp"
	"slices"
	"strings"
	"time"
)

// namesMark comes before the fields of the request that the agent's errors and warnings name.
const namesMark = " -- names "

// summary returns an answer as one line, without what differs from run to run or is only wording.
func (s *side) summary(status int, body map[string]any, sent []string) string {
	parts := []string{fmt.Sprint(status)}
	said := fmt.Sprint(body["errors"], body["warnings"])
	if errors, ok := body["errors"].([]any); ok {
		parts = append(parts, map[bool]string{true: "error", false: "nothing"}[len(errors) > 0])
	}
	for _, name := range []string{"data", "auth", "wrap_info"} {
		if body[name] != nil {
			parts = append(parts, strings.TrimPrefix(name+" ", "data ")+s.shape(name, body[name]))
		}
	}
	data, _ := body["data"].(map[string]any)
	results, _ := data["batch_results"].([]any)
	for _, result := range results {
		said += fmt.Sprint(" ", result.(map[string]any)["error"])
	}
	if warnings, _ := body["warnings"].([]any); len(warnings) > 0 {
		parts = append(parts, "warning")
	}
	named := slices.DeleteFunc(sent, func(name string) bool { return !regexp.MustCompile(`(?i)\b` + name + `\b`).MatchString(said) })
	if len(named) > 0 {
		return strings.Join(parts, " ") + namesMark + strings.Join(named, " ")
	}
	return strings.Join(parts, " ")
}

// newKey is the description of a new AES key. The summary of a key has only what differs from it.
var newKey = map[string]string{
	"type": `"aes256-gcm96"`, "keys": "{1:<time>}", "latest_version": "1", "min_available_version": "0", "min_decryption_version": "1",
	"min_encryption_version": "0", "deletion_allowed": "false", "derived": "false", "exportable": "false", "allow_plaintext_backup": "false",
	"auto_rotate_period": "0", "imported_key": "false", "soft_deleted": "false",
	"supports_encryption": "true", "supports_decryption": "true", "supports_signing": "false", "supports_derivation": "false",
}

// shape returns the value of a field.
func (s *side) shape(field string, value any) string {
	switch v := value.(type) {
	case map[string]any:
		return s.shapeOfObject(v)
	case []any:
		var members []string
		for _, member := range v {
			members = append(members, s.shape(field, member))
		}
		if len(members) > 9 {
			return fmt.Sprintf("[%d times %s]", len(members), strings.Join(slices.Compact(members), " "))
		}
		return "[" + strings.Join(members, " ") + "]"
	case string:
		return s.shapeOfText(field, v)
	case float64:
		if v > 1e9 {
			return "<time>"
		}
		if v > 300 && (field == "lease_duration" || strings.HasSuffix(field, "ttl")) { // some count down
			return (time.Duration(v) * time.Second).Round(10 * time.Minute).String()
		}
	}
	return fmt.Sprint(value)
}

func (s *side) shapeOfObject(object map[string]any) string {
	shapes, kind := map[string]string{}, ""
	for name, member := range object {
		shapes[name] = s.shape(name, member)
	}
	if object["latest_version"] != nil {
		kind = "key"
		for name, usual := range newKey {
			if shapes[name] = cmp.Or(shapes[name], "<missing>"); shapes[name] == usual {
				delete(shapes, name)
			}
		}
		if shapes["supports_derivation"] == "true" && object["name"] != "derivation" { // one case shows this difference for all
			delete(shapes, "supports_derivation")
		}
	}
	var members []string
	for _, name := range slices.Sorted(maps.Keys(shapes)) {
		members = append(members, name+":"+shapes[name])
	}
	return kind + "{" + strings.Join(members, " ") + "}"
}

var (
	versioned = regexp.MustCompile(`^(vault:v\d+:)(.*)$`)
	// varying has the fields whose texts differ from run to run, or are only wording.
	varying = strings.Fields("error creation_time creation_path token accessor backup " +
		"client_token id uuid expire_time issue_time last_renewal running_plugin_version")
)

func (s *side) shapeOfText(field, text string) string {
	if text != "" && slices.Contains(varying, field) {
		return "<text>"
	}
	if m := versioned.FindStringSubmatch(text); m != nil {
		return m[1] + shapeOfBytes(m[2])
	}
	if block, _ := pem.Decode([]byte(text)); block != nil {
		return fmt.Sprintf("<%s%s>", block.Type, map[bool]string{true: `\n`}[strings.HasSuffix(text, "\n")])
	}
	switch {
	case field == "sum" && len(text) > 16:
		return fmt.Sprintf("<%d characters from %s>", len(text), text[:16])
	case field == "random_bytes":
		return fmt.Sprintf("<%d characters>", len(text))
	case len(text) < 22:
		return fmt.Sprintf("%q", text)
	}
	for _, name := range slices.Sorted(maps.Keys(s.saved)) {
		if s.saved[name] == text {
			return "${" + name + "}"
		}
	}
	return shapeOfBytes(text)
}

func shapeOfBytes(text string) string {
	content, err := base64.StdEncoding.DecodeString(text)
	if err != nil {
		return fmt.Sprintf("<%d characters>", len(text))
	}
	var signature struct{ R, S *big.Int }
	if rest, err := asn1.Unmarshal(content, &signature); err == nil && len(rest) == 0 {
		return "<ASN.1>"
	}
	return fmt.Sprintf("<%d bytes>", len(content))
}
