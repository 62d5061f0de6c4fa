package cli

import (
	"cmp"
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator/personfile"
)

// ReadOperator reads an operator's .pub file. The operator's name is nameOverride if that is set, or else the name
// in the file, or else is derived from path.
func (a *App) ReadOperator(ctx context.Context, path, nameOverride string) (api.OperatorKey, error) {
	name, spki, err := a.ReadPublicKey(ctx, path, PublicKeyHint)
	if err != nil {
		return api.OperatorKey{}, err
	}
	name = cmp.Or(nameOverride, name, usage.NameFromPath(path))
	if err := usage.CheckName(name); err != nil {
		return api.OperatorKey{}, err
	}
	fingerprint, err := spkiFingerprint(spki)
	if err != nil {
		return api.OperatorKey{}, err
	}
	return api.OperatorKey{Name: name, Public: spki, Fingerprint: fingerprint.String()}, nil
}

// ReadOperators reads operators' .pub files. If two files have the same key or operator name, the error names both.
func (a *App) ReadOperators(ctx context.Context, paths []string) ([]api.OperatorKey, error) {
	var list []api.OperatorKey
	for _, path := range paths {
		operator, err := a.ReadOperator(ctx, path, "")
		if err != nil {
			return nil, err
		}
		for j, other := range list {
			if other.Fingerprint == operator.Fingerprint {
				return nil, WithHint("omit "+path+": each operator can be listed only once",
					usage.Errorf("%s and %s contain the same operator key", paths[j], path))
			}
			if other.Name == operator.Name {
				return nil, WithHint("change the name in the first line of "+path,
					usage.Errorf("%s and %s both use the operator name %s", paths[j], path, operator.Name))
			}
		}
		list = append(list, operator)
	}
	return list, nil
}

// ReadPerson reads and parses the person file at path.
func (a *App) ReadPerson(ctx context.Context, path string) (personfile.Person, error) {
	const hint = "pass the NAME.person file written by nodectl person new"
	content, err := a.ReadInput(ctx, path, MaxKeyFile, hint)
	if err != nil {
		return personfile.Person{}, err
	}
	p, err := personfile.Parse(content)
	if err != nil {
		return p, WithHint(hint, fmt.Errorf("%s: %w", path, err))
	}
	return p, nil
}

func spkiFingerprint(spki []byte) (client.Fingerprint, error) {
	public, err := ParseSPKI(spki)
	if err != nil {
		return client.Fingerprint{}, err
	}
	return client.KeyFingerprint(public)
}
