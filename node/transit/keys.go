package transit

// This file serves Vault's endpoints that read, list, create and rotate keys. The handlers reach the cluster through
// s.custodian. A key's name in the cluster is MOUNT/NAME, where MOUNT is the request's mount path, such as "transit".
//
// The handlers run either in nodectl agent or directly in a node. s.explain converts an error from the cluster into
// a refusal, which is an error with Vault's wording and HTTP status.

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// keyTypes maps Vault's names of key types to the cluster's names, where the two differ.
var keyTypes = map[string]string{"aes256-gcm96": "aes-256", "aes128-gcm96": "aes-128"}

// sameNameTypes lists the key types whose names need no translation.
var sameNameTypes = []string{
	"ecdsa-p256", "ecdsa-p384", "ecdsa-p521", "ed25519", "mldsa-44", "mldsa-65", "mldsa-87",
	"rsa-2048", "rsa-3072", "rsa-4096",
}

// typeOf returns Vault's name for the type of key, or the cluster's name if Vault has none.
func typeOf(key api.Key) string {
	if isHMAC(key) {
		return keytype.HMAC
	}
	for vaultType, clusterType := range keyTypes {
		if clusterType == key.Type {
			return vaultType
		}
	}
	return key.Type
}

// lookUpKey fetches a key from the custodian. As in Vault, a deleted key is reported as not found, although an operator
// may still be able to restore it. The first response may be stale, so a quorum must confirm the deletion before it
// is reported.
func (s *server) lookUpKey(ctx context.Context, name string) (api.Key, error) {
	key, err := s.fetchKey(ctx, name)
	if err != nil {
		return key, s.explain(ctx, err, api.VerbList, name)
	}
	s.seen.Record(name, key.Newest)
	if !isDeleted(key) {
		return key, nil
	}
	if err := custodian.ConfirmWithQuorum(ctx, s.fetchKey, name); err != nil {
		return key, s.explain(ctx, err, api.VerbList, name)
	}
	deletedErr := &api.Error{
		Code: api.CodeNotFound, Message: "key " + name + " is deleted",
		Hint: hints.For(cause.KeyDeleted, name),
	}
	return key, s.explain(ctx, deletedErr, api.VerbList, name)
}

func isDeleted(key api.Key) bool {
	return !slices.ContainsFunc(key.Versions, isAvailable)
}

// isAvailable reports whether a version has not been deleted. It may be disabled.
func isAvailable(v api.KeyVersion) bool {
	return v.State == api.VersionEnabled || v.State == api.VersionDisabled
}

func isNotFound(err error) bool {
	var r *refusal
	return errors.As(err, &r) && r.notFound
}

func readKey(s *server, ctx context.Context, q *request) (*response, error) {
	key, err := s.keyToShow(ctx, q)
	if isNotFound(err) {
		return nil, errEmptyNotFound
	}
	if err != nil {
		return nil, err
	}
	return s.describeKey(ctx, q, key), nil
}

// listKeys lists the keys directly below the mount. The fields "after" and "limit" paginate the list.
func listKeys(s *server, ctx context.Context, q *request) (*response, error) {
	names := []string{}
	var filter custodian.Narrowing // a custodian may ignore the filter, so the loop checks "after" again
	if after := q.mount + "/" + q.fields.text("after"); custodian.IsKeyName(after) {
		filter.After = after
	}
	for key, err := range s.custodian.Keys(custodian.WithNarrowing(ctx, filter), q.mount+"/") {
		if err != nil {
			return nil, s.explain(ctx, err, api.VerbList, q.mount+"/")
		}
		name := strings.TrimPrefix(key.Name, q.mount+"/")
		if isListable(key) && name > q.fields.text("after") && !strings.Contains(name, "/") {
			names = append(names, name)
			if len(names) == q.fields.number("limit") {
				break
			}
		}
	}
	if len(names) == 0 {
		return nil, errEmptyNotFound
	}
	return &response{data: map[string]any{"keys": names}}, nil
}

// isListable reports whether listKeys includes a key.
//
// Some clients read every listed key, and expect its description to include the newest version, as it always does in
// Vault. Here a description omits versions that are not enabled, so that no verifier trusts their public keys. The
// newest version must therefore be enabled, except for an HMAC key, whose description has no versions at all.
func isListable(key api.Key) bool {
	_, newestEnabled := custodian.Version(key, key.Newest)
	return newestEnabled || (isHMAC(key) && !isDeleted(key))
}

// describeKey returns the response that describes a key and its enabled versions. The caller may already have modified
// the key, so a failure to fetch a certificate chain only causes a warning.
func (s *server) describeKey(ctx context.Context, q *request, key api.Key) *response {
	s.seen.Record(key.Name, key.Newest)
	versions := map[string]any{}
	for _, v := range key.Versions {
		if v.State != api.VersionEnabled {
			continue
		}
		chain, err := s.chainText(ctx, key.Name, v)
		if err != nil {
			q.warn("certificate_chain of version %d is omitted because it could not be fetched: %v; "+
				"the request itself succeeded, so read the key again to get the chain", v.Number, err)
		}
		versions[strconv.FormatUint(uint64(v.Number), 10)] = describeVersion(key, v, chain)
	}

	can := func(verb api.Verb) bool { return slices.Contains(key.Usage, verb) }
	imported := slices.ContainsFunc(key.Versions, func(v api.KeyVersion) bool { return v.Imported != "" })
	data := map[string]any{
		"name": strings.TrimPrefix(key.Name, q.mount+"/"), "type": typeOf(key), "keys": versions,
		"latest_version": key.Newest, "min_available_version": oldestAvailable(key),
		"min_decryption_version": minDecryption(key), "min_encryption_version": minEncryption(key),
		"soft_deleted": false, "deletion_allowed": deletionAllowed(key), "derived": false, "exportable": false,
		"allow_plaintext_backup": false, "auto_rotate_period": key.RotateEverySeconds, "imported_key": imported,
		"supports_encryption": can(api.VerbEncrypt), "supports_decryption": can(api.VerbDecrypt),
		"supports_signing": can(api.VerbSign), "supports_derivation": false,
	}
	if isHMAC(key) {
		data["key_size"] = keytype.ByName(key.Type).Bits / 8
		delete(data, "keys") // as in Vault
	}
	return &response{data: data}
}

// describeVersion returns a version's entry in "keys": the creation time as a Unix timestamp for a symmetric key, and
// an object for a key pair.
func describeVersion(key api.Key, v api.KeyVersion, chain string) any {
	if len(v.Public) == 0 {
		return v.CreatedAt.Unix()
	}
	name := key.Type
	if curve := keytype.ByName(key.Type).Curve; curve != nil {
		name = curve.Params().Name
	}
	public, _ := publicText(v, "") // in the key type's default format
	return map[string]any{
		"name": name, "public_key": public, "creation_time": v.CreatedAt.UTC().Format(time.RFC3339Nano),
		"certificate_chain": chain,
	}
}

// typeToCreate returns the cluster's name for a requested key type. size is the length of an HMAC key in bytes.
func typeToCreate(requested string, size int) (string, error) {
	if requested == keytype.HMAC {
		bits := 8 * min(max(size, 0), 1<<10) // clamped, so that the multiplication cannot overflow
		hmacType := keytype.BySize(keytype.HMAC, bits).Name
		if hmacType == "" {
			return "", invalid("key_size: must be 32, 48 or 64 bytes for an HMAC key, not %d", size)
		}
		return hmacType, nil
	}
	if size != 0 {
		return "", invalid(
			"key_size: can be set only for HMAC keys; the size of any other key is determined by its type")
	}

	// Generic marks the curves that Go's standard library does not implement. Vault has no names for them, so the
	// cluster's names are accepted, except for the weak (Legacy) curves.
	keyType := keytype.ByName(requested)
	if slices.Contains(sameNameTypes, requested) || (keyType.Generic && !keyType.Legacy) {
		return requested, nil
	}
	clusterType, known := keyTypes[cmp.Or(requested, "aes256-gcm96")]
	if !known {
		return "", invalid("unknown key type %.40q: must be one of %s, %s, hmac",
			requested, strings.Join(slices.Sorted(maps.Keys(keyTypes)), ", "), strings.Join(sameNameTypes, ", "))
	}
	return clusterType, nil
}

// createKey creates a key. If the key exists, it is returned with a warning, unless a different type was requested.
func createKey(s *server, ctx context.Context, q *request) (*response, error) {
	requested := q.fields.text("type")
	clusterType, err := typeToCreate(requested, q.fields.number("key_size"))
	if err != nil {
		return nil, err
	}

	key, found, err := s.findExistingKey(ctx, q)
	if err != nil {
		return nil, err
	}
	if !found {
		spec := api.KeyCreateRequest{
			Name: q.keyName, Type: clusterType,
			RotateEverySeconds: int64(q.fields.duration("auto_rotate_period") / time.Second),
		}
		if key, err = s.custodian.CreateKey(ctx, spec); err == nil {
			return s.describeKey(ctx, q, key), nil
		}
		if !errors.Is(err, &api.Error{Code: api.CodeExists}) {
			return nil, s.explain(ctx, err, api.VerbCreate, q.keyName)
		}
		// The name is taken, either by a deleted key or by one that another request has created.
		key, err = s.keyToShow(ctx, q)
		if isNotFound(err) {
			return nil, invalid("key %s was deleted, and key names cannot be reused: choose another name",
				q.keyName)
		}
		if err != nil {
			return nil, err
		}
	}

	if requested != "" && key.Type != clusterType {
		return nil, invalid("key %s already exists with the different type %s: "+
			"choose another name, or omit type to use the existing key", q.keyName, typeOf(key))
	}
	q.warn("key %s already existed", q.keyName)
	return s.describeKey(ctx, q, key), nil
}

// findExistingKey looks up the key that a request is about to create. If found is false, the name may still be taken:
// CreateKey makes the authoritative check.
func (s *server) findExistingKey(ctx context.Context, q *request) (key api.Key, found bool, err error) {
	// A lookup costs a Raft read barrier, so a node skips it if its local state shows the name as unused.
	if local, ok := s.custodian.(interface{ SeemsFree(name string) bool }); ok && local.SeemsFree(q.keyName) {
		return key, false, nil
	}
	key, err = s.keyToShow(ctx, q)
	atNode := s.host != nil // unlike an agent, a node lets a client create keys that it may not read
	if isNotFound(err) || (atNode && isDenied(err)) {
		return key, false, nil
	}
	return key, err == nil, err
}

// rotateKey adds a version to a key.
func rotateKey(s *server, ctx context.Context, q *request) (*response, error) {
	key, err := s.custodian.RotateKey(ctx, q.keyName)
	s.keyCache.evict(q.keyName)
	if err != nil {
		return nil, s.explain(ctx, err, api.VerbRotate, q.keyName)
	}
	if warning := hints.MissingCertificate(key); warning != "" {
		q.warn("%s", warning)
	}
	return s.describeKey(ctx, q, key), nil
}

// keyToShow looks up the request's key, and adds a warning if the result may be stale.
func (s *server) keyToShow(ctx context.Context, q *request) (api.Key, error) {
	trackedCtx, wasStale := custodian.WithStaleTracking(ctx)
	key, err := s.lookUpKey(trackedCtx, q.keyName)
	if err == nil && wasStale() {
		q.warn("this response may be outdated, because no quorum of nodes has confirmed it: %s",
			hints.For(cause.ReadUnconfirmed))
	}
	return key, err
}

// keyNameRule describes the names that [custodian.IsKeyName] accepts, for use in error messages.
const keyNameRule = "names must have at most 128 characters from a-z A-Z 0-9 . _ - " +
	"and start with a lower-case letter or digit"
