package drivers

import "fmt"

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
