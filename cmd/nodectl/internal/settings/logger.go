package settings

import (
	"io"
	"log/slog"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/service"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// Logger returns a logger that writes to w, with the level and format of the configuration.
func (c *Config) Logger(w io.Writer) (*slog.Logger, error) {
	var level slog.Level
	switch c.LogLevel {
	case "debug", "info", "warn", "error":
		if err := level.UnmarshalText([]byte(c.LogLevel)); err != nil {
			return nil, err
		}
	default:
		return nil, usage.Errorf("log-level %.40q must be debug, info, warn or error", c.LogLevel)
	}
	options := slog.HandlerOptions{Level: level, ReplaceAttr: completeAdvice}
	switch c.LogFormat {
	case "text":
		return slog.New(service.NewTextHandler(w, options)), nil
	case "json":
		return slog.New(slog.NewJSONHandler(w, &options)), nil
	}
	return nil, usage.Errorf("log-format %.40q must be text or json", c.LogFormat)
}

// completeAdvice appends their advice to the errors of a log record, and makes them and the message name the installed
// pages of the manual.
func completeAdvice(_ []string, attr slog.Attr) slog.Attr {
	if attr.Key == slog.MessageKey {
		return slog.String(attr.Key, usage.ResolveManualPaths(attr.Value.String()))
	}
	if err, ok := attr.Value.Any().(error); ok {
		return slog.String(attr.Key, usage.ResolveManualPaths(hints.Explain(err)))
	}
	return attr
}
