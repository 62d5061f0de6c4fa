package cli

import (
	"context"
	"fmt"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// CheckKeyRef returns a usage error unless key has the form NAME or NAME@VERSION.
func CheckKeyRef(key string) error {
	name, version, versioned := strings.Cut(key, "@")
	if err := fsm.ValidateKeyName(name); err != nil {
		return &usage.Error{Cause: err}
	}
	if !versioned {
		return nil
	}
	n, err := strconv.ParseUint(version, 10, 32)
	if err == nil && n > 0 && strconv.FormatUint(n, 10) == version { // the round trip rejects leading zeros
		return nil
	}
	usageErr := usage.Errorf("invalid version %.40q of key %s: must be a positive integer", version, name)
	if strings.IndexAny(version, "-,") > 0 { // a range or a list, such as 1-3 or 1,2
		return WithHint("specify one version at a time: only key delete and key undelete accept several", usageErr)
	}
	return usageErr
}

// KeyVersion fetches the key and version that NAME@VERSION refers to. NAME alone refers to the newest version.
func (s *Session) KeyVersion(ctx context.Context, name string) (api.Key, api.KeyVersion, error) {
	var key api.Key
	if err := s.Call(ctx, api.KeyShow, api.KeyQuery{Key: name}, &key); err != nil {
		return key, api.KeyVersion{}, err
	}
	want := key.Newest
	if _, text, ok := strings.Cut(name, "@"); ok {
		n, _ := strconv.ParseUint(text, 10, 32) // already validated by CheckKeyRef
		want = uint32(n)
	}
	for _, v := range key.Versions {
		if v.Number == want {
			return key, v, nil
		}
	}
	return key, api.KeyVersion{}, &api.Error{
		Code: api.CodeNotFound, Message: fmt.Sprintf("key %s has no version %d", key.Name, want),
		Hint: "see nodectl key show " + key.Name,
	}
}
