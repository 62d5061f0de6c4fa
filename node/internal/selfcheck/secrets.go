package selfcheck

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// These keys of [Subjects.Secrets] have a special meaning. Any other is a seal secret of the device.
const (
	sealSetting = "seal-source"
	pinSetting  = "pin-source"
)

// checkSecrets adds the condition of each secret's source to report. It reads only regular files, because reading
// another source could consume the secret or prompt for it.
func (c *Checker) checkSecrets(ctx context.Context, report *Report) {
	if _, known := c.subjects.Secrets[sealSetting]; !known && c.subjects.Files != nil {
		report.Unchecked = append(report.Unchecked, "the seal secret, because the host program supplies it")
	}
	for _, setting := range slices.Sorted(maps.Keys(c.subjects.Secrets)) {
		path, isFile := strings.CutPrefix(c.subjects.Secrets[setting], "file:")
		if info, err := os.Stat(path); !isFile || (err == nil && !info.Mode().IsRegular() && !info.IsDir()) {
			report.Unchecked = append(report.Unchecked, describeUncheckedSource(setting, c.subjects.Secrets[setting]))
			continue
		}
		switch err := c.checkSecretFile(ctx, setting, path); {
		case errors.Is(err, errUntestedPIN):
			report.Unchecked = append(report.Unchecked, setting+", because "+err.Error())
		case err != nil:
			report.Secrets = append(report.Secrets, hints.Explain(err))
		}
	}
}

// describeUncheckedSource describes what a restart depends on if a secret is not in a regular file, and whether that
// is a person. The result completes the sentence "A restart also depends on".
func describeUncheckedSource(setting, source string) string {
	switch kind, _, _ := strings.Cut(source, ":"); {
	case kind == "prompt" && setting == sealSetting:
		return "a person, who must " + hints.For(cause.SealIsPrompted)
	case kind == "prompt" && setting == pinSetting:
		return "a person, who must " + hints.For(cause.PINIsPrompted)
	case kind == "prompt":
		return "a person, who must enter " + setting
	case kind == "credential":
		return "the credential in " + setting + ", which systemd supplies without a person"
	case kind == "fd":
		return "the program that starts the node, which must supply " + setting
	}
	return "the program that feeds the pipe or device in " + setting
}

var errUntestedPIN = errors.New("the PIN in the file has changed, and testing it could spend a try")

// checkSecretFile returns an error unless the file at path contains the secret that is in use. Where the node does not
// retain that secret, the file must be unchanged since the node started. For a PIN, the error is then errUntestedPIN.
func (c *Checker) checkSecretFile(ctx context.Context, setting, path string) error {
	source, err := secret.ParseSource("file:"+path, setting)
	if err != nil {
		return err
	}
	var value *secret.Bytes
	if setting == pinSetting {
		value, err = source(ctx)
	} else {
		value, err = secret.ReadKey(ctx, source, setting)
	}
	if err != nil {
		return err
	}
	defer value.Wipe()

	var matches bool
	switch setting {
	case sealSetting:
		matches = c.subjects.IsSealSecret(value)
	case pinSetting:
		var known bool
		if matches, known = c.subjects.IsEnteredPIN(value); known {
			break
		}
		if matches = c.compareWithFirst(setting, value); !matches {
			return errUntestedPIN
		}
	default:
		matches = c.compareWithFirst(setting, value)
	}
	if !matches {
		return fmt.Errorf("%s: %s does not contain the secret that is in use", setting, secret.RedactPath(path))
	}
	return nil
}

// compareWithFirst reports whether value equals the first one that was read for setting. The first call records it.
func (c *Checker) compareWithFirst(setting string, value *secret.Bytes) bool {
	if c.firstSecrets[setting] == nil {
		c.firstSecrets[setting] = value.Clone()
	}
	return c.firstSecrets[setting].Equal(value)
}
