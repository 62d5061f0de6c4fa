package settings

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"
	"go.yaml.in/yaml/v3"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// Load fills in the settings that no flag has set, and then validates the whole configuration. In order of precedence,
// it uses the environment, the file at path and the default. If path is empty, no file is read.
func (c *Config) Load(ctx context.Context, command *cobra.Command, getenv func(string) string, path string) error {
	file := map[string]string{}
	if path != "" {
		hint := "run nodectl run --help to list the settings; in the file, omit the leading dashes"
		content, err := usage.ReadFile(ctx, path, MaxFile, hint)
		if err != nil {
			return err
		}
		if file, err = c.Parse(content); err != nil {
			if hints.Has(err) {
				hint = hints.ForError(err)
			}
			return hints.Wrap(hint, &usage.Error{Cause: fmt.Errorf("%s: %w", path, err)})
		}
		if err := checkNotRelocated(path, file["dir"]); err != nil {
			return err
		}
		if info, err := os.Stat(path); err == nil && info.Mode().IsRegular() { // a pipe can be read only once
			c.reload = func(ctx context.Context, into *Config) error { return into.Load(ctx, command, getenv, path) }
		}
	}
	for _, s := range c.Settings() {
		switch {
		case command.Flags().Changed(s.Name):
			if *s.value == "" {
				return emptySettingError(s.Name)
			}
		case getenv(s.EnvVar()) != "":
			*s.value = getenv(s.EnvVar())
		case file[s.Name] != "":
			*s.value = file[s.Name]
		default:
			*s.value = s.Default
		}
		if *s.value != "" && strings.TrimSpace(*s.value) == "" {
			return emptySettingError(s.Name)
		}
		*s.value = strings.TrimSpace(*s.value)
	}
	return c.completeAndValidate()
}

// Reload returns the settings that a restart would load. It does not modify c.
func (c *Config) Reload(ctx context.Context) (*Config, error) {
	next := *c // retains the values of the flags
	if c.reload == nil {
		return &next, nil
	}
	return &next, c.reload(ctx, &next)
}

// checkNotRelocated returns an error if the configuration file at path was moved or copied together with its data
// directory, while dir still refers to the original location. The node would otherwise use the original directory.
// A data directory is recognised by its identity file.
func checkNotRelocated(path, dir string) error {
	sibling := filepath.Join(filepath.Dir(path), filepath.Base(dir))
	if _, err := os.Stat(filepath.Join(sibling, "identity")); dir == "" || err != nil {
		return nil
	}
	siblingInfo, siblingErr := os.Stat(sibling)
	dirInfo, dirErr := os.Stat(dir)
	if siblingErr != nil || (dirErr == nil && os.SameFile(siblingInfo, dirInfo)) {
		return nil
	}
	return hints.Wrap(
		"correct the paths in the file; for a development cluster, run nodectl dev --dir DIR, which corrects them",
		usage.Errorf(
			"%s appears to have been moved or copied: the data directory %s is next to it, but its dir setting is %s",
			path, sibling, dir))
}

// emptySettingError returns the error for an explicitly empty setting, whose default was probably not intended.
func emptySettingError(name string) error {
	return hints.Wrap("specify a value, or omit the setting to use its default", usage.Errorf("%s is empty", name))
}

// Parse returns the values in a configuration file by setting name, and does not modify c. The file must be a single
// YAML mapping of scalars, or of lists for multi-valued settings. Unknown, duplicate and empty fields are errors.
func (c *Config) Parse(content []byte) (map[string]string, error) {
	known := map[string]bool{}
	for _, s := range c.Settings() {
		known[s.Name] = true
	}
	text := textfile.Plain(bytes.Clone(content))
	if err := checkSpacesAroundNames(text); err != nil {
		return nil, err
	}
	decoder := yaml.NewDecoder(bytes.NewReader(text))
	var fields map[string]yaml.Node
	if err := decoder.Decode(&fields); err != nil && !errors.Is(err, io.EOF) {
		return nil, explainYAMLError(text, err)
	}
	if len(fields) == 0 { // the file was probably truncated, so the node must not start with the defaults
		return nil, errors.New("the file contains no settings: check whether it was truncated")
	}
	if err := decoder.Decode(new(any)); !errors.Is(err, io.EOF) {
		return nil, errors.New("the file contains more than one YAML document: remove the --- line that separates them")
	}
	for name, field := range fields {
		if !known[name] {
			return nil, fmt.Errorf("unknown field %.40q in line %d", secret.RedactName(name), field.Line)
		}
	}
	values := map[string]string{}
	for _, s := range c.Settings() {
		field, given := fields[s.Name]
		if !given {
			continue
		}
		value, err := s.decodeYAML(&field)
		if err != nil {
			return nil, err
		}
		if strings.TrimSpace(value) == "" {
			return nil, emptySettingError(s.Name)
		}
		values[s.Name] = value
	}
	return values, nil
}

// decodeYAML returns the value of the setting's YAML field. A list is joined with commas, which is the flag's syntax.
func (s Setting) decodeYAML(field *yaml.Node) (string, error) {
	var value string
	if field.Decode(&value) == nil {
		return value, nil
	}
	acceptsList := s.Name == "peers" || s.Name == "jwks-hosts" || s.Name == auditRequired || s.Name == auditBestEffort
	if !acceptsList {
		return "", fmt.Errorf("line %d: %s must be a single value, not a list", field.Line, s.Name)
	}
	var list []string
	if field.Decode(&list) != nil {
		return "", fmt.Errorf("line %d: %s must be a list of addresses, or addresses separated by commas",
			field.Line, s.Name)
	}
	return strings.Join(list, ", "), nil
}
