package vault

// This file makes the requests of TestReleasedAgentAnswersAlike from the tables of paths and fields.

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/api"
)

type jsonObject = map[string]any

// call is a request for both agents. Each replaces {key}, {own}, {token} and {accessor} with values of its own.
type call struct {
	method, path string
	body         jsonObject
	header       map[string]string
	keyType      string
}

func (c call) String() string {
	body, _ := json.Marshal(c.body)
	return fmt.Sprintf("%s %s %s %v %s", c.method, c.path, c.keyType, c.header, body)
}

const (
	message = "YSBtZXNzYWdlIG9mIHRoaXJ0eS10d28gYnl0ZXMuLi4=" // as long as a digest
	other   = "b3RoZXI="
)

// examples has values that a client of Vault may send for a field. Other fields get those of genericValues that their kind takes.
var examples = map[string][]any{
	"algorithm": {"sha2-512"}, "hash_algorithm": {"sha2-384", "sha1"}, "signature_algorithm": {"pss", "pkcs1v15"},
	"marshaling_algorithm": {"jws"}, "salt_length": {"hash", 32, 500}, "bits": {512}, "bytes": {16}, "format": {"hex", "der"},
	"padding_scheme": {"oaep", "pkcs1v15"}, "encrypt_padding_scheme": {"pkcs1v15"}, "decrypt_padding_scheme": {"pkcs1v15"},
	"source": {"all"}, "type": {"ed25519", "service"}, "auto_rotate_period": {"24h"}, "partial_failure_response_code": {207},
	"policies": {"default", "app"}, "listing_visibility": {"hidden"}, "size": {100}, "key_size": {32}, "batch_input": {[]any{}},
}

var (
	genericValues = []any{other, "1h", json.Number("1"), json.Number("299"), jsonObject{"a": "b"}}
	// oddValues are tried for every field of an operation: three ways to say nothing, and two that most fields refuse.
	oddValues = []any{nil, "", false, "1w", []any{jsonObject{}}}
)

func examplesOf(name string, f field) []any {
	if values, ok := examples[name]; ok {
		return values
	}
	for _, value := range genericValues {
		if _, err := f.decoder(value); err == nil {
			return []any{value}
		}
	}
	panic("add an example of the field " + name)
}

var segments = strings.NewReplacer("{kind}", "plaintext", "{hash}", "sha2-256", "{bytes}", "8", "{source}", "all",
	"{type}", "public-key", "{export}", "signing-key", "{version}", "1", "{any}", "{own}")

// usualCall returns the simplest request for an endpoint. made has a ciphertext, signature or HMAC of the key.
func usualCall(e endpoint, keyType string, made jsonObject) call {
	c := call{method: e.method, path: segments.Replace(e.path), body: jsonObject{}, keyType: keyType}
	needed := merged(made, jsonObject{"plaintext": message, "input": message, "token": "{token}", "accessor": "{accessor}", "min_available_version": 1})
	switch e.path {
	case "sys/mounts/{any}":
		needed["type"] = "transit"
	case "keys/{key}":
		needed["type"] = typeOf(api.Key{Type: keyType})
		if t := keytype.ByName(keyType); t.Family == keytype.HMAC {
			needed["key_size"] = t.Bits / 8
		}
	}
	for name, value := range needed {
		if _, has := e.fields[name]; has && e.method == opWrite {
			c.body[name] = value
		}
	}
	return c
}

func merged(a, b jsonObject) jsonObject {
	both := jsonObject{}
	maps.Copy(both, a)
	maps.Copy(both, b)
	return both
}

// with returns the call with a field, in the place where its method has fields.
func (c call) with(name string, value any) call {
	if c.method != opWrite {
		return c.withQuery(name, value)
	}
	c.body = merged(c.body, jsonObject{name: value})
	return c
}

func (c call) withQuery(name string, value any) call {
	if value == nil {
		value = ""
	}
	c.path += "?" + url.Values{name: {fmt.Sprint(value)}}.Encode()
	return c
}

func (c call) without(name string) call {
	c.body = maps.Clone(c.body)
	delete(c.body, name)
	return c
}

// asBatch moves the fields of a call into the only item of a batch.
func (c call) asBatch() call {
	c.body = jsonObject{"batch_input": []any{c.body}}
	return c
}

// variantsOf returns the call with each example of a field. If thorough is set, it adds odd values and the other places for the field.
func (c call) variantsOf(name string, t fieldTable, thorough bool) (calls []call) {
	_, batches := t["batch_input"]
	batches = batches && thorough && name != "batch_input"
	values := examplesOf(name, t[name])
	if thorough {
		values = slices.Concat(values, oddValues)
	}
	for _, value := range values {
		if calls = append(calls, c.with(name, value)); batches {
			calls = append(calls, c.with(name, value).asBatch(), c.asBatch().with(name, value))
		}
	}
	if value, needed := c.body[name]; needed && thorough {
		if calls = append(calls, c.without(name)); batches {
			calls = append(calls, c.without(name).asBatch().with(name, value))
		}
	}
	if thorough && c.method == opWrite {
		calls = append(calls, c.withQuery(name, values[0]))
	}
	return calls
}
