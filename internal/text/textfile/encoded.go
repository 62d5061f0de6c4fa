package textfile

import (
	"bytes"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"regexp"
	"strings"
)

// toolPrefix is what openssl dgst -hex and Vault write in front of their bytes.
var toolPrefix = regexp.MustCompile(`^([\w/-]+\(.*\)= |vault:v\d+:)`)

// DecodeCandidates returns the bytes that a text may stand for, the likely ones first: in hexadecimal digits, with
// colons or without, in base64 or base64url, in PEM, or in the named field of a JSON object. The
// field may also have its name in the plural, and a list of one.
func DecodeCandidates(content []byte, field string) (all [][]byte) {
	text := bytes.TrimSpace(Plain(bytes.Clone(content)))
	var object map[string]any
	if json.Unmarshal(text, &object) == nil {
		value, _ := object[field].(string)
		if list, _ := object[field+"s"].([]any); len(list) == 1 {
			value, _ = list[0].(string)
		}
		text = []byte(value)
	}
	var quoted string
	if json.Unmarshal(text, &quoted) == nil {
		text = []byte(quoted)
	}
	if file, err := Blocks(bytes.Clone(text)); err == nil && len(file.Blocks) == 1 {
		return [][]byte{file.Blocks[0].Bytes}
	}
	text = text[len(toolPrefix.Find(text)):]
	compact := strings.Join(strings.Fields(string(text)), "")
	if compact == "" {
		return nil
	}
	digits := strings.ReplaceAll(strings.TrimPrefix(compact, "0x"), ":", "")
	if raw, err := hex.DecodeString(digits); err == nil {
		all = append(all, raw)
	}
	compact = strings.NewReplacer("-", "+", "_", "/").Replace(strings.TrimRight(compact, "="))
	if raw, err := base64.RawStdEncoding.DecodeString(compact); err == nil {
		all = append(all, raw)
	}
	return all
}
