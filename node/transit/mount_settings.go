package transit

import (
	"cmp"
	"maps"
	"slices"
	"time"
)

// mountSettings are the settings of a mount, the path at which Vault's Transit engine is enabled. Changing them is
// called tuning. They are stored and reported so that Terraform reads back what it has set.
//
// The option "prefix" selects the prefix of the mount's key names. The other settings have no effect: Transit has no
// leases, even in Vault, and here every key is stored in a device.
type mountSettings struct {
	Description string            `json:"description,omitempty"`
	DefaultTTL  int64             `json:"default_ttl,omitempty"` // in seconds
	MaxTTL      int64             `json:"max_ttl,omitempty"`
	NoCache     bool              `json:"no_cache,omitempty"`
	Visibility  string            `json:"visibility,omitempty"`
	Local       bool              `json:"local,omitempty"`
	SealWrap    bool              `json:"seal_wrap,omitempty"`
	Entropy     bool              `json:"entropy,omitempty"`
	Options     map[string]string `json:"options,omitempty"`
}

// These are the reasons given for refusing unsupported mount settings.
const (
	noPlugins  = "this server has no plugins"
	noAuditLog = "the audit log never records the content of a request"
	noHeaders  = "the Transit engine does not use custom headers"
	authOnly   = "it applies only to auth methods"
)

// tuneFields declares the fields of a tune request, and of the object "config" in a mount request.
//
// A field declared as rejected(decoder, reason, harmless...) fails the request with that reason, unless its value is
// empty or is one of the harmless values. For example, plugin_name is accepted only if it is empty or "transit".
var tuneFields = fieldTable{
	"description":        supported(asShortText),
	"default_lease_ttl":  supported(asLeaseTTL),
	"max_lease_ttl":      supported(asLeaseTTL),
	"force_no_cache":     supported(asFlag),
	"listing_visibility": supported(asOneOf("hidden", "unauth")),
	"options":            supported(asMetadata),

	"plugin_name":                  rejected(asText, noPlugins, "transit"),
	"plugin_version":               rejected(asText, noPlugins, "v"+version),
	"audit_non_hmac_request_keys":  rejected(asList, noAuditLog),
	"audit_non_hmac_response_keys": rejected(asList, noAuditLog),
	"passthrough_request_headers":  rejected(asList, noHeaders),
	"allowed_response_headers":     rejected(asList, noHeaders),
	"allowed_managed_keys":         rejected(asList, onlyDevices),
	"token_type":                   rejected(asText, authOnly),
	"user_lockout_config":          rejected(asObject, authOnly),
	"delegated_auth_accessors":     rejected(asList, "mounts cannot delegate authentication"),
	"identity_token_key":           rejected(asText, "this server does not issue identity tokens"),
}

// mountFields declares the fields of a mount request.
var mountFields = fieldTable{
	"type":                    supported(asText),
	"plugin_name":             supported(asText),
	"config":                  supported(asObject),
	"local":                   supported(asFlag),
	"seal_wrap":               supported(asFlag),
	"external_entropy_access": supported(asFlag),
	"description":             tuneFields["description"],
	"options":                 tuneFields["options"],
	"plugin_version":          tuneFields["plugin_version"],
}

// asLeaseTTL is like asDuration, but also accepts "system", which selects the default.
func asLeaseTTL(raw any) (any, error) {
	if raw == "system" {
		return time.Duration(0), nil
	}
	return asDuration(raw)
}

// newMountSettings validates a mount request and returns its settings.
func (q *request) newMountSettings() (mountSettings, error) {
	f := q.fields
	m := mountSettings{
		Local: f.flag("local"), SealWrap: f.flag("seal_wrap"), Entropy: f.flag("external_entropy_access"),
	}
	config, unknown, err := tuneFields.decode(f.object("config"))
	if err != nil {
		return m, err
	}
	if len(unknown) > 0 {
		q.warn("%s", unknownFieldsWarning(unknown))
	}

	engine := f.text("type")
	if engine == "plugin" {
		engine = cmp.Or(f.text("plugin_name"), config.text("plugin_name"))
	}
	if engine != "transit" {
		return m, invalid("type %.40q is not supported: the only secrets engine is transit", engine)
	}
	if name := f.text("plugin_name"); name != "" && name != engine {
		return m, invalid("plugin_name is not supported: %s", noPlugins)
	}

	// The description and the options may be in "config" or at the top level, which takes precedence.
	if err := m.tune(q, config); err != nil {
		return m, err
	}
	err = m.tune(q, f)
	return m, err
}

// tune applies the settings that are present in f.
func (m *mountSettings) tune(q *request, f fields) error {
	for name, setting := range map[string]*string{"description": &m.Description, "listing_visibility": &m.Visibility} {
		if f.has(name) {
			*setting = f.text(name)
		}
	}
	for name, setting := range map[string]*int64{"default_lease_ttl": &m.DefaultTTL, "max_lease_ttl": &m.MaxTTL} {
		if f.has(name) {
			*setting = wholeSeconds(f.duration(name))
		}
	}
	if m.MaxTTL > 0 && m.DefaultTTL > m.MaxTTL {
		return invalid("default_lease_ttl cannot be greater than max_lease_ttl")
	}
	if f.has("force_no_cache") {
		m.NoCache = f.flag("force_no_cache")
	}
	return m.mergeOptions(q, valueOf[map[string]string](f, "options"))
}

// mergeOptions applies changes to m.Options, and warns about options that have no effect. An empty value removes an
// option.
func (m *mountSettings) mergeOptions(q *request, changes map[string]string) error {
	options := map[string]string{} // a copy, because concurrent requests may be reading m.Options
	maps.Copy(options, m.Options)
	maps.Copy(options, changes)
	maps.DeleteFunc(options, func(_, value string) bool { return value == "" })
	if err := checkMetadataSize(options); err != nil {
		return invalid("options: %v", err)
	}
	m.Options = options

	for _, name := range slices.Sorted(maps.Keys(changes)) {
		if name != "prefix" && changes[name] != "" && changes[name] != "false" { // a disabled option needs no warning
			q.warn("options: %.80q is stored, but has no effect: the only supported option is prefix", name)
		}
	}
	return nil
}
