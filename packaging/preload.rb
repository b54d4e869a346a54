#!/usr/bin/env ruby
# frozen_string_literal: true

abort "preload.rb needs Ruby 2.5 or later, and this is #{RUBY_VERSION}." if RUBY_VERSION.to_f < 2.5
require "rbconfig"

# Runs an unchanged Ruby helper without starting Ruby for each server.
#
# This process is the provider. It starts the helper's interpreter as the loader, with `-r` and this file, which
# requires the standard library and the listed features, and forks for each run. In each fork, Ruby then runs the
# helper as it always does, and loads all other code again.
module QuartermasterPreload
  ALWAYS_SENT = { "identity" => nil, "csr" => nil, "ed25519_pubkey" => nil, "inventory" => nil, "jwt" => nil }.freeze
  TYPES = Hash.new("any").update("identity" => "string", "inventory" => "string", "dry_run" => "bool").freeze
  ATTRS = [*ALWAYS_SENT.keys, "machine", "dry_run"].map { |name| [name, { type: TYPES[name] }] }.to_h
  SCHEMA = { name: "preloaded-helper", version: "1", protocol: "1", x_extensions: { cancel: true },
             actions: { provision: { attrs: ATTRS, outputs: { type: "any" } } } }.freeze
  MAX_REPLY = (16 << 20) - 100 # The host's limit for a line, less the rest of an answer.
  MAX_LINE = 500 # Bytes of a line on standard error that a failure quotes.
  GRACE = 1 # Seconds between SIGTERM and SIGKILL.
  PIPE_GRACE = 0.2 # Seconds for which a process of the helper may finish the reply after the helper has exited.
  CHUNK = 1 << 16
  PR_SET_CHILD_SUBREAPER = 36
  SLOW_REQUIRE = 0.02 # Seconds.
  # A loader's first line begins with one of these. Any other line comes from the code that it loads.
  READY = "preload:ready"
  FAILED = "preload:failed"
  STANDARD = RbConfig::CONFIG.values_at("rubylibdir", "rubyarchdir").freeze
  LISTED = ENV.delete("X_PROVIDER_PRELOAD").to_s.split(",").freeze # The provider sets it for the loader.
  DESCRIPTOR = ->(number) { IO.for_fd(number, autoclose: false) } # Leaves the helper's own objects as they are.

  # Changes with the file. With a final slash, it changes with the names of the libraries in the directory.
  def self.stamp(path, unchanged_since = nil)
    status = File.stat(path)
    return false if unchanged_since && status.ctime >= unchanged_since # This matches no later stamp.

    [status.ino, path.end_with?("/") ? Dir.children(path).map(&:b).grep(/\.rb\z|\A[^.]*\z/).sort : status.ctime]
  rescue SystemCallError
    nil
  end

  def self.stamps(paths, unchanged_since: nil)
    paths.map { |path| [path, stamp(path, unchanged_since)] }.to_h
  end

  # Loads the listed features, and those of the standard library that the helper requires before anything else.
  class Libraries
    REQUIRE = %r{\A\s*require[ (]\s*["']([^"'#/.][^"'#]*)["']\s*\)?\s*(#.*)?\Z}.freeze

    def initialize
      IO.pipe do |stdin, probe|
        probe << "\n" # A library that reads standard input takes this away.
        DESCRIPTOR[0].reopen(stdin)
      end

      @started = Time.now
      @descriptors = count_descriptors
      @stamps = QuartermasterPreload.stamps(search_path)
    end

    # Returns the stamps of the code that it has loaded. Exits if a fork would not be like a new process.
    def load(listed)
      # Ruby would require those in RUBYOPT only after this file.
      [*ENV.fetch("RUBYOPT", "").scan(/(?:\A|\s)-r\s*(\S+)/).flatten, *listed].each { |name| require name }
      require_standard_library
      raise "a preloaded feature keeps a thread, process, file or connection open" if keeps_anything?
      raise "a preloaded feature reads standard input" if DESCRIPTOR[0].eof?

      @stamps.merge(QuartermasterPreload.stamps(loaded_files, unchanged_since: @started))
    rescue Exception => e # rubocop:disable Lint/RescueException
      $stdout.syswrite("#{FAILED} #{e.message}\n")
      exit!
    end

    private

    # All that decides which file a name stands for.
    def search_path
      gems = defined?(Gem) ? Gem.path.map { |directory| "#{directory}/specifications" } : []
      $LOAD_PATH.map { |directory| STANDARD.include?(directory) ? directory : "#{directory}/" } + gems
    end

    # Bundler sets the variable when it has found a Gemfile. The lock file of `gems.rb` is `gems.locked`.
    def loaded_files
      gemfile = ENV["BUNDLE_GEMFILE"]
      bundle = gemfile ? [gemfile, "#{gemfile}.lock", gemfile.sub(/\.rb\z/, ".locked")] : []
      shared_libraries = File.binread("/proc/self/maps").scan(%r{ (/.*)}).flatten
      [RbConfig.ruby, *shared_libraries, *$LOADED_FEATURES.grep(%r{\A/}), *bundle, *trusted_authorities]
    end

    # `require "openssl"` reads the CA bundle into the store that Net::HTTP uses. OpenSSL only reads the directory of
    # further authorities when a run needs one.
    def trusted_authorities
      return [] unless defined?(OpenSSL::X509::DEFAULT_CERT_FILE)

      [ENV.fetch(OpenSSL::X509::DEFAULT_CERT_FILE_ENV, OpenSSL::X509::DEFAULT_CERT_FILE)]
    end

    def require_standard_library
      statements = File.binread($PROGRAM_NAME).lines.grep_v(/\A\s*(#|\z)/).lazy
      statements.map { |line| line[REQUIRE, 1] }.take_while { |name| standard?(name) }.each { |name| require name }
    end

    def standard?(name)
      name && STANDARD.include?($LOAD_PATH.find { |directory| Dir.glob("#{name}{.rb,.so}", base: directory).any? })
    end

    def count_descriptors
      GC.start # This closes the files that were only dropped.
      Dir.children("/proc/self/fd").size
    end

    def keeps_anything?
      has_children = Dir.glob("/proc/self/task/*/children").any? { |listing| !File.read(listing).empty? }
      has_children || Thread.list.size > 1 || count_descriptors > @descriptors
    end
  end

  # Reports slow features, but not their parts.
  module SlowRequires
    LOADING = [] # rubocop:disable Style/MutableConstant

    private

    def require(name)
      LOADING << name.to_s[%r{[^/]*}]
      started = Time.now
      super.tap { SlowRequires.report(name, Time.now - started) if LOADING.count(LOADING.last) == 1 }
    ensure
      LOADING.pop
    end

    def self.report(name, took) # rubocop:disable Lint/IneffectiveAccessModifier
      advice = "If it is a library that reads none of your files, add --preload=#{name} before the helper"
      line = "[INFO] Requiring #{name} takes #{(took * 1000).round} ms for each server. #{advice}\n"
      DESCRIPTOR[2].syswrite(line) if took >= SLOW_REQUIRE
    end
  end

  # Is the loader. It reports the stamps, and then the ID and status of each run. Returns in each fork.
  def self.fork_runs
    orders = DESCRIPTOR[0].dup
    stamps = $PROGRAM_NAME == "-e" ? {} : Libraries.new.load(LISTED)
    $stdout.write("#{READY} #{[Marshal.dump(stamps)].pack('m0')}\n")
    $stdout.flush

    positions = file_positions
    while (pid = fork_on_order(orders))
      status = Process.wait2(pid).last
      positions.each { |number, position| DESCRIPTOR[number].sysseek(position) }
      $stdout.syswrite(format("%10d", status.exitstatus || -status.termsig))
    end
  end

  # Ruby has begun to read the helper, and all forks share the position in it.
  def self.file_positions
    numbers = ObjectSpace.each_object(File).reject(&:closed?).select { |file| file.stat.file? }.map(&:fileno)
    numbers.map { |number| [number, DESCRIPTOR[number].pos] }
  end

  # Like `fork`, it returns nil in the new process.
  def self.fork_on_order(orders)
    exit! if orders.eof?
    pipes = orders.readpartial(4096).split
    pid = fork
    become_run(orders, pipes) unless pid
    pid
  end

  def self.become_run(orders, pipes)
    Process.setpgid(0, 0)
    $stdout.syswrite(format("%10d", Process.pid))
    orders.close
    Object.prepend(SlowRequires) if ENV.delete("X_PROVIDER_PROFILE")

    %w[r w w].each_with_index do |mode, number|
      File.open(pipes[number], mode) { |pipe| DESCRIPTOR[number].reopen(pipe) }
    end
  end

  # As the subreaper, this process inherits what a run leaves behind, one generation at a time.
  def self.kill_children(spared = 0)
    listing = "/proc/self/task/#{Process.pid}/children"
    names = File.exist?(listing) ? File.read(listing).split : Dir.children("/proc")
    found = (names.map(&:to_i) - [0, spared]).select { |pid| kill_child(pid) }
    kill_children(spared) if found.any?
  end

  def self.kill_child(pid)
    return true if Process.wait(pid, Process::WNOHANG)

    Process.kill("KILL", pid)
    Process.wait(pid)
  rescue Errno::ECHILD, Errno::EPERM
    # It is no child, or belongs to another user.
  end

  # The process that forks the runs. If it can't preload, each fork starts the interpreter.
  class Loader
    attr_reader :pipe, :obstacle

    # `source` is `command` if the configured command names the interpreter, and `script` if it doesn't.
    def initialize(helper, source)
      @place = File.realpath(helper)
      @stamps = QuartermasterPreload.stamps([helper])
      @line = File.binread(helper)[/\A#!(.*)/, 1].to_s.strip
      @stamps.update(QuartermasterPreload.stamps(programs))
      command, is_ruby = interpreter(helper, source)
      @obstacle = is_ruby ? start(command, ARGV) : "its first line names no Ruby"
      return unless @obstacle

      warn "[WARN] #{helper} is started anew for each server: #{@obstacle}"
      start([RbConfig.ruby], ["-e", "exec(*ARGV)", "--", *command, *ARGV])
    end

    def current?(helper)
      has_ended = IO.select([@pipe], [], [], 0)
      has_same_files = @stamps.all? { |path, old| QuartermasterPreload.stamp(path) == old }
      has_same_files && File.realpath(helper) == @place && !has_ended
    end

    # Starts a run with these pipes of this process, and returns its ID.
    def fork(pipes)
      directory = "/proc/#{File.readlink('/proc/self')}/fd"
      @pipe.write(pipes.map { |pipe| "#{directory}/#{pipe.fileno}" }.join(" "))
      report
    end

    # If the loader is gone, its run counts as killed.
    def report
      Integer(@pipe.read(10) || -9)
    end

    private

    # The program in the first line, even if it is missing, and what `env` would find in the PATH.
    def programs
      [@line.split.first, *@line.split.map { |word| which(word) }].compact
    end

    # The command that runs the helper, and whether it is Ruby.
    def interpreter(helper, source)
      words = @line.split
      # `env` also takes variables, such as RUBYLIB=/opt/ruby.
      index = words.index { |word| File.basename(word).start_with?("ruby") && word !~ /\A\w+=/ }
      if source == "script"
        # The kernel passes the rest of the line as one argument.
        return [@line.split(" ", 2), index] if which(words[index || 0].to_s)

        warn "[WARN] #{helper} runs with #{RbConfig.ruby}, because it has no #! line with an installed interpreter"
      end
      [[RbConfig.ruby, *QuartermasterPreload.own_command.drop(1), *words.drop((index || words.size) + 1)], true]
    end

    def which(name)
      places = name.include?("/") ? [name] : ENV.fetch("PATH", "").b.split(":").map { |place| "#{place}/#{name}" }
      places.find { |file| File.file?(file) }
    end

    # Returns what has kept it from loading.
    def start(command, arguments)
      QuartermasterPreload.kill_children
      @pipe = IO.popen([*command, "-r", File.realpath(__FILE__), *arguments], "r+b", err: %i[child out])
      word, rest = @pipe.gets.to_s.strip.split(" ", 2)
      return rest if word == FAILED && rest
      return "something prints or warns while it loads" if word != READY

      @stamps = Marshal.load(rest.unpack1("m0")).merge(@stamps) # rubocop:disable Security/MarshalLoad
      nil
    end
  end

  # One fork, with its input and output.
  class Run
    attr_reader :reply

    def initialize(loader, input)
      @loader = loader
      @input = input
      @output = "".b
      @log = "".b

      its_stdin, @stdin = IO.pipe
      @stdout, its_stdout = IO.pipe
      @stderr, its_stderr = IO.pipe
      @its_pipes = [its_stdin, its_stdout, its_stderr]
      @pid = loader.fork(@its_pipes)
    end

    # Waits until a pipe or one of the others is ready, serves the pipes, and returns what was readable.
    def exchange(others, seconds)
      sources = [@stdout, @stderr, *others, *(@status ? [] : [@loader.pipe])]
      readable, writable = IO.select(sources, [@stdin].reject(&:closed?), [], seconds) || [[], []]
      @input = @input.byteslice(@stdin.write_nonblock(@input), @input.bytesize) if writable.any?
      @stdin.close if @input.empty?
      readable.each { |pipe| take(pipe) }
    end

    def active?
      !@status && @output.size <= MAX_REPLY
    end

    # Gives the run some time to end, or its processes to complete the reply. Then it kills them.
    def finish
      signal("TERM") unless @status
      wait(Process.clock_gettime(Process::CLOCK_MONOTONIC) + (@status ? PIPE_GRACE : GRACE))
      signal("KILL")
      QuartermasterPreload.kill_children(@status ? @loader.pipe.pid : 0)
      exchange([], 0)
      $stderr.write("\n") unless @log.empty? || @log.end_with?("\n") # The next line is about another server.
      [@stdin, @stdout, @stderr, *@its_pipes].each(&:close)
    end

    def fault
      return "the helper wrote more than #{MAX_REPLY} bytes to standard output" if @output.size > MAX_REPLY
      return "the helper exited with status #{@status}" if @status.positive?
      return "the helper was killed by signal #{-@status}" if @status.negative?
      return "zero bytes received from the helper" if @output.strip.empty?

      "the reply is not one JSON object: write only the reply to stdout, and logs to stderr" unless @reply
    end

    # Ruby prints the frames of an exception after its message.
    def quote
      lines = @log.rstrip.split("\n").map { |line| line[0, MAX_LINE].force_encoding(Encoding::UTF_8).scrub }
      message = lines.grep(/\A\S+:\d+:in /).last if lines.last&.start_with?("\tfrom ")
      "#{message&.prepend(': ')}#{lines.last&.prepend('; last line on standard error: ')}"
    end

    private

    def wait(deadline)
      exchange([], 0)
      exchange([], PIPE_GRACE) until Process.clock_gettime(Process::CLOCK_MONOTONIC) > deadline || complete?
    end

    def take(pipe)
      case pipe
      when @loader.pipe then @status = @loader.report
      when @stdout then @output << pipe.readpartial(CHUNK)[0, MAX_REPLY + 1 - @output.size]
      when @stderr then pass_on(pipe.readpartial(CHUNK))
      end
    end

    def pass_on(chunk)
      $stderr.write(chunk)
      @log << chunk
      @log = @log[-CHUNK, CHUNK] if @log.size > CHUNK
    end

    # Ruby's parser would also take comments and unknown escapes.
    def complete?
      return @status if @status != 0

      text = @output.dup.force_encoding(Encoding::UTF_8)
      is_object = text.valid_encoding? && text.gsub(%r{"(?:[^"\\]++|\\["\\/bfnrtu])*+"}, "") =~ %r{\A\s*\{[^/\\]*\z}
      @reply = JSON.parse(text) if is_object
    rescue JSON::ParserError
      false
    end

    def signal(name)
      Process.kill(name, -@pid) if @pid.positive?
    rescue Errno::ESRCH, Errno::EPERM
      # Nothing is left of it.
    end
  end

  # Answers one call at a time. Its errors never quote the helper's standard output, which may have keys.
  class Provider
    def initialize(helper, source)
      @helper = helper
      @source = source
      @unread = "".b
      @requests = []
      require "fiddle"
      prctl = Fiddle::Function.new(Fiddle::Handle::DEFAULT["prctl"], [Fiddle::TYPE_LONG] * 5, Fiddle::TYPE_INT)
      prctl.call(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    rescue LoadError
      warn "[WARN] without the gem fiddle, daemons that a helper starts are only killed when this process ends"
    end

    def serve
      until @is_closed && @requests.empty?
        next receive if @requests.empty?

        request = @requests.shift
        $stdout.puts(answer(request)) if request.key?("id")
        $stdout.flush
        break if request["method"] == "shutdown"
      end
      QuartermasterPreload.kill_children
    end

    private

    def receive
      *lines, @unread = (@unread + $stdin.readpartial(CHUNK)).split("\n", -1)
      @requests.concat(lines.grep(/\S/).map { |line| JSON.parse(line, max_nesting: false) })
    rescue EOFError
      @is_closed = true
    end

    def answer(request)
      JSON.generate({ id: request["id"], **outcome(*request.values_at("method", "id", "params")) }, max_nesting: false)
    rescue SystemCallError => e
      JSON.generate(id: request["id"], **error("could not run #{@helper}: #{e.class.new.message}"))
    rescue JSON::GeneratorError
      JSON.generate(id: request["id"], **error("the reply has a value that JSON does not allow"))
    end

    def error(message, code = "execute_failed")
      { error: { code: code, message: message } }
    end

    def outcome(method, call, params)
      return { result: { schema: SCHEMA } } if method == "describe"
      return { result: {} } if %w[configure shutdown].include?(method)
      return error("no such method", "unknown_method") if method != "execute"

      has_attrs = params.is_a?(Hash) && params["attrs"].is_a?(Hash)
      return error("`params` should be an object with `attrs`", "invalid_request") unless has_attrs
      return error("the only action is `provision`", "unknown_action") if params["action"] != "provision"

      run_once(call, JSON.generate(ALWAYS_SENT.merge(params["attrs"]), max_nesting: false))
    end

    def run_once(call, input)
      @loader = Loader.new(@helper, @source) unless @loader&.current?(@helper)
      run = Run.new(@loader, input)
      while run.active? && !cancelled?(call)
        readable = run.exchange([$stdin], nil)
        receive if readable.include?($stdin)
      end
      conclude(run)
    end

    def conclude(run)
      is_cancelled = run.active?
      run.finish
      return error("the helper was stopped#{run.quote}", "cancelled") if is_cancelled
      return { result: { outputs: run.reply } } unless run.fault

      @loader = nil if @loader.obstacle # What has kept a failing helper from loading may be repaired by now.
      error(run.fault + run.quote)
    end

    def cancelled?(call)
      @is_closed || @requests.any? { |request| request["method"] == "x/cancel" && request.dig("params", "id") == call }
    end
  end

  # The interpreter of this process, with its options.
  def self.own_command
    File.binread("/proc/self/cmdline").split("\0").take_while { |word| word != $PROGRAM_NAME.b }
  end

  def self.serve
    # Quartermaster says whether the command names an interpreter, unless a script or `sudo` is in between.
    source = ENV.fetch("X_PROVIDER_INTERPRETER", own_command == ["ruby"] ? "script" : "command")
    ENV.delete_if { |name, _| name.start_with?("X_PROVIDER_") && name != "X_PROVIDER_PROFILE" }
    options = ARGV.shift(ARGV[0..-2].take_while { |word| word.start_with?("--preload=") }.size)
    ENV["X_PROVIDER_PRELOAD"] = options.map { |word| word.delete_prefix("--preload=") }.join(",")
    Provider.new(ARGV.first, source).serve
  end

  def self.main
    $LOAD_PATH.sort_by!.with_index { |directory, index| [STANDARD.include?(directory) ? 0 : 1, index] }
    require "json"
    return puts(JSON.generate(SCHEMA)) if ARGV.last == "schema"

    usage = "set `helper: #{$PROGRAM_NAME} [--preload=FEATURE,...] HELPER [ARGUMENTS]` and `helper_protocol: provider`"
    ARGV.empty? || $stdin.tty? ? abort(usage) : serve
  rescue LoadError
    abort "preload.rb needs Ruby's library json, which Enterprise Linux has in the package rubygem-json."
  end
end

$PROGRAM_NAME == __FILE__ ? QuartermasterPreload.main : QuartermasterPreload.fork_runs
