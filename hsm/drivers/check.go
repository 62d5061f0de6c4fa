package drivers

import (
	"fmt"
	"net/url"

	"github.com/keycustodian/keycustodian/internal/devicekind"
)

// Check returns an error if a URI is malformed or requires a driver that is not built into this
// binary. It does not open the device or read any file.
func Check(uri string) error {
	driver, rest, err := lookupDriver(uri)
	if err != nil {
		return fmt.Errorf("drivers: %w", err)
	}
	values, err := driver.check(rest)
	if err != nil {
		return fmt.Errorf("drivers: %w", err)
	}
	// Validate the parameters that specify where to read a secret, such as pin-source.
	for _, name := range sourceParameters {
		if _, err := optionalSource(values[name], name); err != nil {
			return fmt.Errorf("drivers: %w", err)
		}
	}
	return nil
}

// SecretSources returns the sources that are read to open the device at uri and log in to it, in the form of
// node.Config.SecretSources. It returns an empty map for an invalid URI.
func SecretSources(uri string) map[string]string {
	sources := map[string]string{}
	driver, rest, err := lookupDriver(uri)
	if err != nil {
		return sources
	}
	values, _ := driver.check(rest)
	if source := values["pin-source"]; source != "" {
		sources["pin-source"] = source
	}
	const sealSetting = "the device's seal-source"
	path, _ := url.PathUnescape(devicekind.EscapedPath(uri)) // empty unless the device is a file
	if source := values["seal-source"]; source != "" {
		sources[sealSetting] = source
	} else if sealPath := defaultSealPath(deviceFilePath(path)); path != "" && !isMissing(sealPath) {
		sources[sealSetting] = "file:" + sealPath
	}
	return sources
}
