package keycmd

import "github.com/keycustodian/keycustodian/node/api"

// The console checks and words these things as the commands do.

// ParseLabels reads labels that are written as NAME=VALUE.
func ParseLabels(texts []string) (map[string]string, error) { return parseLabels(texts) }

// StatesOf counts a key's versions by their states.
func StatesOf(k api.Key) string { return statesOf(k) }

// RuleText says who must approve what is done with a key.
func RuleText(rule *api.KeyRule) string { return ruleText(rule) }

// DeletionOf says what is lost by a deletion with this wait.
func DeletionOf(key string, afterSeconds int64) string { return deletionOf(key, afterSeconds < 60) }
