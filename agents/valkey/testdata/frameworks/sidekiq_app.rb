# An application with Sidekiq. frameworks_test.go describes its environment, its input and its output.
require "sidekiq"

server = {
  url: "redis://#{ENV.fetch("PRIMARY")}",
  password: ENV.fetch("PASSWORD"),
  sentinels: ENV.fetch("SENTINELS").split.map { |host| {host: host, port: 26379} },
  role: :master
}
Sidekiq.configure_server { |config| config.redis = server }
Sidekiq.configure_client { |config| config.redis = server }

class Record
  include Sidekiq::Worker

  def perform(number)
    File.write(ENV.fetch("DONE"), "#{number}\n", mode: "a")
  end
end

if $PROGRAM_NAME == __FILE__
  $stdout.sync = true
  $stdin.each_line do |line|
    Record.perform_async(line.to_i)
    puts "ok sent"
  rescue => error
    puts error.inspect.lines.first
  end
end
