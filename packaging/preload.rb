#!/usr/bin/env ruby
# frozen_string_literal: true

require "io/nonblock"
require "io/wait"
require "json"

# Runs an unchanged Ruby helper without starting Ruby for each server.
#
#   helper: /usr/lib/quartermaster/preload.rb /opt/helpers/helper.rb --site london
#   helper_protocol: provider
#
# This process requires the helper's libraries and never runs the helper's own code. Each call is a fork that does.
module QuartermasterPreload
  ALWAYS_SENT = %w[identity csr ed25519_pubkey inventory jwt].freeze
  TYPES = { "identity" => "string", "inventory" => "string", "dry_run" => "bool" }.freeze
  ATTRS = [*ALWAYS_SENT, "machine", "dry_run"].to_h { |name| [name, { type: TYPES.fetch(name, "any") }] }
  SCHEMA = {
    name: "preloaded-helper", version: "1", protocol: "1",
    actions: { provision: { attrs: ATTRS, outputs: { type: "any" } } },
    x_extensions: { cancel: true }
  }.freeze
  # The host's limit for a line, less the rest of an answer.
  MAX_REPLY = (16 << 20) - 100
  # Seconds between SIGTERM and SIGKILL.
  GRACE = 1
  # Seconds for which a process of the helper may finish the reply after the helper has exited.
  PIPE_GRACE = 0.2
  CHUNK = 1 << 16
  # Bytes of the last line on standard error that a failure quotes.
  MAX_LINE = 500
  PR_SET_CHILD_SUBREAPER = 36

  # Its message never quotes the helper's standard output, which may have keys.
  class CallError < StandardError
    attr_reader :code

    def initialize(message, code = "execute_failed")
      super(message)
      @code = code
    end
  end

  # The helper's file, which each run reads anew.
  class Helper
    REQUIRE = /\A\s*(require|require_relative)[ (]\s*["']([^"'#]+)["']\s*\)?\s*(#.*)?\Z/.freeze

    def initialize(path)
      @path = File.expand_path(path)
    end

    def refresh
      source = File.binread(@path)
      require_libraries(@path, []) unless source == @source
      @source = source
    rescue SystemCallError => e
      raise CallError, "could not read #{@path}: #{e.class.new.message}"
    end

    def run
      $PROGRAM_NAME = @path
      data = @source.match(/^__END__\r?\n/)
      Object.const_set(:DATA, File.open(@path).tap { |file| file.seek(data.end(0)) }) if data
      # With `load`, its variables would not be those of the top level, which ERB uses.
      TOPLEVEL_BINDING.eval(@source.dup.force_encoding(Encoding::UTF_8), @path)
    rescue LocalJumpError => e
      # A program may end with `return`.
      raise unless e.reason == :return
    end

    private

    # Requires what comes before the first other statement, which could change what later ones mean, and returns
    # false if there is one. The helper's own files may keep state or be replaced, so only their libraries are required.
    def require_libraries(path, seen)
      return true if seen.include?(path)

      seen << path
      File.binread(path).lines.grep_v(/\A\s*(#|\z)/).all? do |statement|
        kind, name = REQUIRE.match(statement)&.captures
        next false unless kind

        own = File.expand_path("#{name.delete_suffix('.rb')}.rb", File.dirname(File.realpath(path)))
        kind == "require" ? require_library(name) : require_libraries(own, seen)
      end
    rescue StandardError, ScriptError, SystemExit
      # The run meets the same error, and reports it.
      false
    end

    def require_library(name)
      return false if name.start_with?("/", ".")

      require name
      true
    end
  end

  # Passes the standard error of a run on, and keeps its end.
  class Log
    attr_reader :pipe

    def initialize(pipe)
      @pipe = pipe
      @end = String.new
    end

    def pass_on
      return if @pipe.closed? || (chunk = @pipe.read_nonblock(CHUNK, exception: false)) == :wait_readable
      return @pipe.close unless chunk

      $stderr.write(chunk)
      @end = (@end + chunk)[-CHUNK..] || (@end + chunk)
    end

    def explain(error)
      pass_on
      line = @end.rstrip.rpartition("\n").last[0, MAX_LINE].force_encoding(Encoding::UTF_8).scrub
      line.empty? ? error : CallError.new("#{error.message}; last line on standard error: #{line}", error.code)
    end
  end

  # One fork, with its input and output.
  class Run
    attr_reader :log

    def initialize(helper, input, private_files)
      @input = input
      @output = String.new
      pid = start(helper, private_files)

      @exited, exit_writer = IO.pipe
      @pid = pid
      @waiter = Thread.new { Process.wait2(pid).last.tap { exit_writer.close } }
    end

    # Returns the output once the run has exited with status 0. The block is called when `requests` can be read.
    def follow(requests)
      loop do
        sources = [@stdout, @log.pipe, @exited, requests].reject(&:closed?)
        readable, writable = IO.select(sources, [@stdin].reject(&:closed?))
        yield if readable.include?(requests)
        feed unless writable.empty?
        collect
        @log.pass_on
        return checked_output if readable.include?(@exited)
      end
    end

    # Gives a run that is still alive some time to end by itself.
    def close
      signal("TERM") if @waiter.alive?
      @waiter.join(GRACE)
      signal("KILL")
      Process.kill("KILL", @pid) if @waiter.alive?
      @waiter.join
      @log.pass_on
      [@stdin, @stdout, @log.pipe, @exited].each(&:close)
    end

    private

    def start(helper, private_files)
      its_stdin, @stdin = IO.pipe
      @stdout, its_stdout = IO.pipe
      stderr, its_stderr = IO.pipe
      @log = Log.new(stderr)

      its_pipes = [its_stdin, its_stdout, its_stderr]
      pid = fork { become(helper, its_pipes, [@stdin, @stdout, stderr, *private_files]) }
      its_pipes.each(&:close)
      pid
    end

    def become(helper, pipes, others)
      Process.setpgid(0, 0)
      [$stdin, $stdout, $stderr].zip(pipes) do |stream, pipe|
        pipe.nonblock = false
        stream.reopen(pipe)
      end
      [*pipes, *others].each(&:close)
      helper.run
    end

    def signal(name)
      Process.kill(name, -@pid)
    rescue Errno::ESRCH, Errno::EPERM
      # Nothing is left of it.
    end

    def feed
      written = @stdin.write_nonblock(@input, exception: false)
      @input = @input.byteslice(written..) if written.is_a?(Integer)
      @stdin.close if @input.empty?
    rescue Errno::EPIPE
      @stdin.close
    end

    def collect
      until @stdout.closed? || (chunk = @stdout.read_nonblock(CHUNK, exception: false)) == :wait_readable
        chunk ? @output << chunk : @stdout.close
        raise CallError, "the helper wrote more than #{MAX_REPLY} bytes to standard output" if @output.size > MAX_REPLY
      end
    end

    def checked_output
      status = @waiter.value
      raise CallError, "the helper was killed by signal #{status.termsig}" if status.signaled?
      raise CallError, "the helper exited with status #{status.exitstatus}" unless status.success?

      collect_rest
      @output.force_encoding(Encoding::UTF_8)
    end

    def collect_rest
      deadline = Process.clock_gettime(Process::CLOCK_MONOTONIC) + PIPE_GRACE
      until @stdout.closed? || complete?
        left = deadline - Process.clock_gettime(Process::CLOCK_MONOTONIC)
        break unless left.positive? && @stdout.wait_readable(left)

        collect
      end
    end

    def complete?
      JSON.parse(@output.dup).is_a?(Hash)
    rescue JSON::ParserError, EncodingError
      false
    end
  end

  # As the subreaper, this process inherits what a run leaves behind.
  module Leftovers
    def self.adopt
      require "fiddle"
      prctl = Fiddle::Function.new(Fiddle::Handle::DEFAULT["prctl"], [Fiddle::TYPE_LONG] * 5, Fiddle::TYPE_INT)
      prctl.call(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    rescue LoadError
      warn "[WARN] without the gem fiddle, daemons that a helper starts are only killed when this process ends"
    end

    def self.kill_all
      loop do
        Process.wait(-1, Process::WNOHANG)
        Dir.children("/proc").grep(/\A\d+\z/).each { |pid| kill_if_child(pid.to_i) }
      end
    rescue Errno::ECHILD
      # There are no more.
    end

    def self.kill_if_child(pid)
      return if Process.wait(pid, Process::WNOHANG)

      Process.kill("KILL", pid)
      Process.wait(pid)
    rescue Errno::ECHILD
      # It is no child.
    end
  end

  # Answers one call at a time.
  class Provider
    def initialize(helper)
      @helper = helper
      @unread = String.new
      @requests = []

      # Whatever a library prints must not reach the host as an answer.
      @input = $stdin.dup
      @output = $stdout.dup.binmode
      $stdin.reopen(File::NULL)
      $stdout.reopen($stderr)
    end

    def serve
      until @input.closed? && @requests.empty?
        next receive if @requests.empty?

        request = @requests.shift
        @output.puts(answer(request)) if request.key?("id")
        @output.flush
        return if request["method"] == "shutdown"
      end
    end

    private

    def receive
      *lines, @unread = (@unread + @input.readpartial(CHUNK)).split("\n", -1)
      @requests.concat(lines.grep(/\S/).map { |line| JSON.parse(line, max_nesting: false) })
    rescue EOFError
      @input.close
    end

    def answer(request)
      JSON.generate({ id: request["id"], result: result(request) }, max_nesting: false)
    rescue CallError => e
      JSON.generate(id: request["id"], error: { code: e.code, message: e.message })
    rescue JSON::GeneratorError
      error = { code: "execute_failed", message: "the reply has a value that JSON does not allow" }
      JSON.generate(id: request["id"], error: error)
    end

    def result(request)
      case request["method"]
      when "describe" then { schema: SCHEMA }
      when "configure", "shutdown" then {}
      when "execute" then { outputs: run_once(request["id"], helper_input(request["params"])) }
      else raise CallError.new("no such method", "unknown_method")
      end
    end

    def helper_input(params)
      has_attrs = params.is_a?(Hash) && params["attrs"].is_a?(Hash)
      raise CallError.new("`params` should be an object with `attrs`", "invalid_request") unless has_attrs
      raise CallError.new("the only action is `provision`", "unknown_action") unless params["action"] == "provision"

      JSON.generate(ALWAYS_SENT.to_h { |name| [name, nil] }.merge(params["attrs"]), max_nesting: false)
    end

    def run_once(call, input)
      check_not_cancelled(call)
      @helper.refresh
      run = Run.new(@helper, input, [@input, @output])
      parse_reply(run.follow(@input) { receive_during(call) })
    rescue CallError => e
      raise run ? run.log.explain(e) : e
    ensure
      run&.close
      Leftovers.kill_all
    end

    def receive_during(call)
      receive
      check_not_cancelled(call)
    end

    def check_not_cancelled(call)
      is_cancelled = @requests.any? { |request| request["method"] == "x/cancel" && request.dig("params", "id") == call }
      raise CallError.new("the helper was stopped", "cancelled") if is_cancelled || @input.closed?
    end

    def parse_reply(output)
      raise CallError, "zero bytes received from the helper" if output.b.strip.empty?

      reply = output.valid_encoding? && JSON.parse(output)
      reply.is_a?(Hash) ? reply : raise(JSON::ParserError)
    rescue JSON::ParserError
      raise CallError, "the reply is not one JSON object: write only the reply to stdout, and logs to stderr"
    end
  end

  def self.main
    return puts(JSON.generate(SCHEMA)) if ARGV.last == "schema"

    if ARGV.empty? || $stdin.tty?
      abort "in provisioner.yaml, set `helper: #{$PROGRAM_NAME} HELPER [ARGUMENTS]` and `helper_protocol: provider`"
    end

    ENV.delete_if { |name, _| name.start_with?("X_PROVIDER_") }
    Leftovers.adopt
    Provider.new(Helper.new(ARGV.shift)).serve
  end
end

QuartermasterPreload.main
