// This program keeps a connection to the database in its argument, runs each line of its input, and prints the result.
public class Client {
    public static void main(String[] args) throws Exception {
        var properties = new java.util.Properties();
        properties.setProperty("password", System.getenv("PGPASSWORD"));
        java.sql.Connection connection = null;
        for (var lines = new java.util.Scanner(System.in); lines.hasNextLine(); ) {
            var statement = lines.nextLine();
            try {
                if (connection == null || connection.isClosed()) {
                    connection = java.sql.DriverManager.getConnection(args[0], properties);
                }
                connection.createStatement().execute(statement);
                System.out.println("ok");
            } catch (java.sql.SQLException e) {
                System.out.println(e.toString().replace('\n', ' '));
            }
        }
    }
}
