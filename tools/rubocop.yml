AllCops:
  TargetRubyVersion: 2.5
  NewCops: disable
  SuggestExtensions: false
Style/StringLiterals:
  EnforcedStyle: double_quotes
Lint/SuppressedException:
  AllowComments: true
Metrics/AbcSize:
  Max: 25
