package selfcheck

import (
	"context"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/secret"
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
		spec := c.subjects.Secrets[setting]
		path, isFile := strings.CutPrefix(spec, "file:")
		if info, err := os.Stat(path); !isFile || (err == nil && !info.Mode().IsRegular() && !info.IsDir()) {
			report.Unchecked = append(report.Unchecked, setting+", because it is not a regular file")
			continue
		}
		unchanged, err := c.compareSecret(ctx, setting, spec)
		switch {
		case err != nil:
			report.Secrets = append(report.Secrets, err.Error())
		case unchanged:
		case setting == pinSetting:
			report.Unchecked = append(report.Unchecked,
				setting+", because the PIN in the file has changed, and testing it could spend a try")
		default:
			report.Secrets = append(report.Secrets,
				fmt.Sprintf("%s: %s does not contain the secret that is in use", setting, secret.RedactPath(path)))
		}
	}
}

// compareSecret reads a secret, and reports whether it is the node's seal secret or, for a secret of the device, the
// one that was first read.
func (c *Checker) compareSecret(ctx context.Context, setting, spec string) (unchanged bool, err error) {
	source, err := secret.ParseSource(spec, setting)
	if err != nil {
		return false, err
	}
	var value *secret.Bytes
	if setting == pinSetting {
		value, err = source(ctx)
	} else {
		value, err = secret.ReadKey(ctx, source, setting)
	}
	if err != nil {
		return false, err
	}
	defer value.Wipe()
	if setting == sealSetting {
		return c.subjects.IsSealSecret(value), nil
	}
	if c.firstSecrets[setting] == nil {
		c.firstSecrets[setting] = value.Clone()
	}
	return c.firstSecrets[setting].Equal(value), nil
}
