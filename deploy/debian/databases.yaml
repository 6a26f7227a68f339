# The databases whose agents run inside this node. Give all nodes the same list.
# After a change, run: systemctl reload 'concordat-server@*'
# 'concordat server --help' has all settings.
#
# seats:
#   postgres: postgres://concordat_agent@10.0.0.4:5432/seats?sslmode=verify-full
#   password-file: seats.password
# payments:
#   mysql: concordat_agent@tcp(10.0.0.5:3306)/payments?tls=true
#   password-file: payments.password
