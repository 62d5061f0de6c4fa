package clientcmd

import (
	"fmt"
	"regexp"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
)

// transitPath matches the mount and operation at the start of a Vault policy path, such as
// "transit/sign/".
var transitPath = regexp.MustCompile(
	`^(.+?/)(keys|sign|verify|encrypt|decrypt|rewrap|hmac|datakey/(plaintext|wrapped))/`)

// checkPrefixes refuses a prefix with a wildcard, as a node would, and warns of one that looks like a Transit path.
//
// Both mistakes come from copying a Vault policy. Its path "transit/sign/app*" corresponds to the key name prefix
// "transit/app", without the operation and the wildcard. The messages suggest that prefix.
func checkPrefixes(a *cli.App, prefixes []string) error {
	for _, prefix := range prefixes {
		intended, _, hasWildcard := strings.Cut(transitPath.ReplaceAllString(prefix, "$1"), "*")
		if hasWildcard {
			return &api.Error{
				Code:    api.CodeBadRequest,
				Message: fmt.Sprintf("prefix %.40q: want the beginning of a key's name", prefix),
				Hint: fmt.Sprintf("a prefix has no wildcard: %.128q covers every key whose name begins so",
					intended),
			}
		}
		if intended != prefix {
			a.Infof("warning: a prefix begins a key's name, which has no operation in it: "+
				"if %.128q is a Transit path, the prefix is %.128q", prefix, intended)
		}
	}
	return nil
}
