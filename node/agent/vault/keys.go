package vault

import (
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"errors"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/internal/keytype"
	"github.com/keycustodian/keycustodian/node/agent/internal/unusable"
	"github.com/keycustodian/keycustodian/node/api"
)

// keyTypes has the key types for which Vault and the cluster have different names.
var keyTypes = map[string]string{"aes256-gcm96": "aes-256", "aes128-gcm96": "aes-128"}

// sameTypes have the same name in both.
var sameTypes = []string{"ecdsa-p256", "ecdsa-p384", "ecdsa-p521", "ed25519", "rsa-2048", "rsa-3072", "rsa-4096"}

// typeOf returns Vault's name of a key's type.
func typeOf(key api.Key) string {
	for vaults, ours := range keyTypes {
		if ours == key.Type {
			return vaults
		}
	}
	return key.Type
}

// key looks a key up. A deleted key counts as missing, as in Vault, though an operator can
// still restore it.
func (s *server) key(ctx context.Context, name string) (api.Key, error) {
	key, err := s.custodian.Key(ctx, name)
	if err == nil && deleted(key) {
		if err = unusable.Confirm(ctx, s.custodian.Key, name); err == nil {
			err = &api.Error{
				Code: api.CodeNotFound, Message: "key " + name + " is deleted", Hint: "nodectl key undelete " + name + " brings it back until it is destroyed",
			}
		}
	}
	if err != nil {
		return key, s.explain(ctx, err, api.VerbList, name)
	}
	return key, nil
}

func deleted(key api.Key) bool {
	return !slices.ContainsFunc(key.Versions, func(v api.KeyVersion) bool {
		return v.State == api.VersionEnabled || v.State == api.VersionDisabled
	})
}

func isMissing(err error) bool {
	var r *refusal
	return errors.As(err, &r) && r.missing
}

func readKey(s *server, ctx context.Context, q *request) (*answer, error) {
	key, err := s.key(ctx, q.key)
	if isMissing(err) {
		return nil, errNothing
	}
	if err != nil {
		return nil, err
	}
	return &answer{data: describe(q.mount, key)}, nil
}

func listKeys(s *server, ctx context.Context, q *request) (*answer, error) {
	names := []string{}
	for key, err := range s.custodian.Keys(ctx, q.mount+"/") {
		if err != nil {
			return nil, s.explain(ctx, err, api.VerbList, q.mount+"/")
		}
		if name := strings.TrimPrefix(key.Name, q.mount+"/"); !strings.Contains(name, "/") && !deleted(key) {
			names = append(names, name)
		}
	}
	if len(names) == 0 {
		return nil, errNothing
	}
	return &answer{data: map[string]any{"keys": names}}, nil
}

func describe(mount string, key api.Key) map[string]any {
	versions := map[string]any{}
	for _, v := range key.Versions {
		if v.State == api.VersionEnabled {
			versions[strconv.FormatUint(uint64(v.Number), 10)] = describeVersion(key, v)
		}
	}
	can := func(right api.Verb) bool { return slices.Contains(key.Usage, right) }
	imported := slices.ContainsFunc(key.Versions, func(v api.KeyVersion) bool { return v.Imported != "" })
	return map[string]any{
		"name": strings.TrimPrefix(key.Name, mount+"/"), "type": typeOf(key), "keys": versions,
		"latest_version": key.Newest, "min_available_version": oldestAvailable(key), "min_decryption_version": oldestUsable(key), "min_encryption_version": 0,
		"deletion_allowed": deletionAllowed(key), "derived": false, "exportable": false,
		"allow_plaintext_backup": false, "auto_rotate_period": 0, "imported_key": imported,
		"supports_encryption": can(api.VerbEncrypt), "supports_decryption": can(api.VerbDecrypt),
		"supports_signing": can(api.VerbSign), "supports_derivation": false,
	}
}

// describeVersion returns a version's time of creation, and its public key if it has one.
func describeVersion(key api.Key, v api.KeyVersion) any {
	if len(v.Public) == 0 {
		return v.CreatedAt.Unix()
	}
	name, public := key.Type, string(pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: v.Public}))
	if curve := keytype.Named(key.Type).Curve; curve != nil {
		name = curve.Params().Name
	}
	if found, err := x509.ParsePKIXPublicKey(v.Public); err == nil {
		if raw, ok := found.(ed25519.PublicKey); ok {
			public = base64.StdEncoding.EncodeToString(raw)
		}
	}
	return map[string]any{"name": name, "public_key": public, "creation_time": v.CreatedAt.UTC().Format(time.RFC3339Nano), "certificate_chain": ""}
}

const stays = "no key leaves the custodians in the clear"

func createKey(s *server, ctx context.Context, q *request) (*answer, error) {
	if err := q.refuseOptions(); err != nil {
		return nil, err
	}
	wanted, err := q.fields.text("type")
	if err != nil {
		return nil, err
	}
	ours, known := keyTypes[wanted]
	switch {
	case wanted == "":
		ours = keyTypes["aes256-gcm96"]
	case slices.Contains(sameTypes, wanted):
		ours = wanted
	case !known:
		return nil, invalid("unknown key type %.40q: one of %s, %s",
			wanted, strings.Join(slices.Sorted(maps.Keys(keyTypes)), ", "), strings.Join(sameTypes, ", "))
	}
	key, err := s.key(ctx, q.key)
	if err == nil {
		if wanted != "" && key.Type != ours {
			return nil, invalid("key %s exists already, and is of type %s", q.key, typeOf(key))
		}
		return &answer{data: describe(q.mount, key), warnings: []string{"key " + q.key + " already existed"}}, nil
	}
	if !isMissing(err) {
		return nil, err
	}
	key, err = s.custodian.CreateKey(ctx, api.KeyCreateRequest{Name: q.key, Type: ours})
	if errors.Is(err, &api.Error{Code: api.CodeExists}) {
		return nil, invalid("there was a key %s, which is deleted: names are not used again; choose another", q.key)
	}
	if err != nil {
		return nil, s.explain(ctx, err, api.VerbCreate, q.key)
	}
	return &answer{data: describe(q.mount, key)}, nil
}

// refuseOptions refuses options of a key that no device supports.
func (q *request) refuseOptions() error {
	if err := q.fields.refuse(notDerived, "derived", "convergent_encryption", "context"); err != nil {
		return err
	}
	if err := q.fields.refuse(stays, "exportable", "allow_plaintext_backup"); err != nil {
		return err
	}
	if err := q.fields.refuse("run nodectl key rotate from a timer", "auto_rotate_period"); err != nil {
		return err
	}
	return q.fields.refuse("", "key_size", "parameter_set", "managed_key_name", "managed_key_id", "hybrid_key_type_ec", "hybrid_key_type_pqc")
}

func rotateKey(s *server, ctx context.Context, q *request) (*answer, error) {
	if err := q.fields.refuse("", "managed_key_name", "managed_key_id"); err != nil {
		return nil, err
	}
	key, err := s.custodian.RotateKey(ctx, q.key)
	s.recent.forget(q.key)
	if err != nil {
		return nil, s.explain(ctx, err, api.VerbRotate, q.key)
	}
	return &answer{data: describe(q.mount, key)}, nil
}
